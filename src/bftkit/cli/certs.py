"""`bftkit certs`: renew the TLS certificates of nodes and clients."""

from pathlib import Path
from typing import Literal

import msgspec
import rich_click as click

from bftkit.cli.cluster.location import ClusterLocation, cluster_option
from bftkit.cli.main import FINE, CommandGroup
from bftkit.cli.options import authority_option, emit, json_option


@click.group(cls=CommandGroup)
def certs() -> None:
    """Renew TLS certificates."""


@certs.command()
@click.argument("names", nargs=-1)
@cluster_option
@authority_option
@click.option("--out", type=click.Path(path_type=Path), help="Write to OUT/NAME instead of replacing files.")
@click.option(
    "--role",
    type=click.Choice(["node", "observer", "client", "admin"]),
    help="Role for names that are not in the cluster directory.",
)
@click.option("--days", type=click.IntRange(1, 3650), show_default="825", help="Validity period in days.")
@json_option
def renew(
    names: tuple[str, ...],
    cluster: ClusterLocation,
    authority: Path | None,
    out: Path | None,
    role: Literal["node", "observer", "client", "admin"] | None,
    days: int | None,
    as_json: bool,
) -> int:
    """Issue new certificates and TLS keys for the nodes and clients NAMES (default: all).

    Local files are replaced. Other files are written to `renewed/NAME`: copy them into their owner's key directory.
    A running node loads them within seconds, without a restart.
    """
    from bftkit.admin import certificates
    from bftkit.host.network.credentials import CERTIFICATE_DAYS

    days = days or CERTIFICATE_DAYS
    epochs = certificates.running_epochs(cluster.directory, cluster.address)
    renewed = certificates.renew(
        cluster.directory, names, authority=authority, out=out, role=role, days=days, epochs=epochs
    )
    lines = [
        f"{one.role} {one.name}: valid until {one.expires_at:%Y-%m-%d}, in {one.directory}"
        + ("" if one.in_place else f"; copy these files into the key directory of {one.name}")
        for one in renewed
    ]
    emit({"renewed": msgspec.to_builtins(renewed)}, "\n".join(lines), as_json=as_json)
    return FINE
