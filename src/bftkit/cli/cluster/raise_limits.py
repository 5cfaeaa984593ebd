"""`bftkit cluster raise-limits`: raise the limits of a running cluster."""

import re

import rich_click as click

from bftkit.cli.options import Pairs, named_values
from bftkit.cli.reconfiguration import EpochChange, reconfiguration_command


@click.command("raise-limits")
@click.argument("settings", nargs=-1, required=True, metavar="NAME=VALUE...", callback=named_values)
@reconfiguration_command
def raise_limits(settings: Pairs) -> EpochChange:
    """Raise cluster limits, for example: max_answer_bytes=33554432.

    Use the names that `cluster limits` shows. The genesis file is not modified. Limits can never be lowered.
    """
    from bftkit.client.reconfigure import with_limits

    for name, value in settings:
        if not re.fullmatch(r"[0-9]{1,18}", value):
            raise click.UsageError(f"{name} must be a whole number, not {value!r}")
    limits = {name: int(value) for name, value in settings}
    return EpochChange(" ".join(map("=".join, settings)), lambda config: with_limits(config, limits))
