"""`bftkit cluster raise-limits`: raise limits of a running cluster."""

import re

import rich_click as click

from bftkit.cli.reconfiguration import EpochChange, changes_the_cluster


@click.command("raise-limits")
@click.argument("settings", nargs=-1, required=True, metavar="NAME=VALUE...")
@changes_the_cluster
def raise_limits(settings: tuple[str, ...]) -> EpochChange:
    """Raise limits of the cluster, such as max_answer_bytes=33554432.

    The names are those of the section "limits" in genesis.toml, which stays as it is. No limit can be lowered again.
    """
    from bftkit.client.reconfigure import with_limits

    limits = {}
    for setting in settings:
        found = re.fullmatch(r"(\w+)=([0-9]{1,18})", setting)
        if found is None:
            raise click.UsageError(f"{setting!r} is not the name of a limit, `=`, and a whole number")
        limits[found[1]] = int(found[2])
    return EpochChange(" ".join(settings), lambda config: with_limits(config, limits))
