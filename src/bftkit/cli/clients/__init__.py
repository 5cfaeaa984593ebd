"""`bftkit clients`: manage client keys and certificates."""

from datetime import UTC, datetime
from functools import partial
from pathlib import Path
from typing import TYPE_CHECKING

import anyio
import msgspec
import rich_click as click

from bftkit.cli.cluster.location import ClusterLocation, cluster_option
from bftkit.cli.main import FINE, CommandGroup
from bftkit.cli.options import authority_option, emit, json_option, timeout_option
from bftkit.errors import ConfigurationError

if TYPE_CHECKING:
    from bftkit.admin.clients import IssuedCertificate


@click.group(cls=CommandGroup)
def clients() -> None:
    """Add, list and revoke clients."""


@clients.command()
@click.argument("name")
@cluster_option
@authority_option
@click.option("--out", type=click.Path(path_type=Path), help="Output directory (default: clients/NAME).")
@click.option("--days", type=click.IntRange(1, 3650), show_default="825", help="Validity period in days.")
@click.option("--reader", is_flag=True, help="Allow reading blocks and proofs, which expose all clients' data.")
@click.option("--key", type=click.Path(path_type=Path), help="Use this key from `new-key` instead of generating one.")
@json_option
def add(
    *,
    name: str,
    cluster: ClusterLocation,
    authority: Path | None,
    out: Path | None,
    days: int | None,
    reader: bool,
    key: Path | None,
    as_json: bool,
) -> int:
    """Create a directory with a key and certificate for the client NAME.

    Pass the directory to `Client.open` or --cluster. The cluster does not need to be running.
    """
    from bftkit.admin.clients import add_client
    from bftkit.host.network.credentials import CERTIFICATE_DAYS
    from bftkit.host.network.key_files import read_signing_key

    added = add_client(
        cluster.directory,
        name,
        authority=authority,
        out=out,
        days=days or CERTIFICATE_DAYS,
        is_reader=reader,
        key=None if key is None else read_signing_key(key),
    )
    emit(msgspec.to_builtins(added), f"{_line(added)}, in {added.directory}", as_json=as_json)
    return FINE


@clients.command("new-key")
@click.argument("file", type=click.Path(path_type=Path))
@json_option
def new_key(file: Path, as_json: bool) -> int:
    """Generate a key in FILE for `clients add --key` or a `Validator`, and print the public key.

    The public key is the client's `caller()`. No cluster is needed, so you can use the key in a genesis argument.
    """
    from bftkit.host.network.key_files import write_signing_key
    from bftkit.protocol.wire.auth import SigningKey

    key = SigningKey.generate()
    try:
        write_signing_key(file, key)
    except OSError as error:
        raise ConfigurationError(f"cannot write {file}: {error.strerror}") from error
    emit({"public_key": key.public_key.hex(), "file": str(file)}, key.public_key.hex(), as_json=as_json)
    return FINE


@clients.command("list")
@cluster_option
@authority_option
@timeout_option
@json_option
def list_all(*, cluster: ClusterLocation, authority: Path | None, timeout: float, as_json: bool) -> int:
    """List the certificates of clients and operators, and ask the cluster which are revoked."""
    from bftkit.admin.clients import list_clients

    ask = partial(list_clients, authority=authority, address=cluster.address, timeout=timeout)
    known = anyio.run(ask, cluster.directory)
    text = "\n".join(map(_line, known)) or "no issued or revoked certificates found"
    emit({"clients": msgspec.to_builtins(known)}, text, as_json=as_json)
    return FINE


def _line(each: "IssuedCertificate") -> str:
    if each.expires_at <= datetime.now(UTC):
        state = f"expired on {each.expires_at:%Y-%m-%d}"
    elif each.is_revocation_pending:
        state = "still accepted: repeat `bftkit clients revoke`"
    elif each.is_revoked:
        state = "revoked"
    else:
        state = f"valid until {each.expires_at:%Y-%m-%d}"
    return f"{each.role} {each.authority}/{each.name}: certificate {each.certificate[:16]}, {state}" + (
        ", reader" if each.is_reader else ""
    )


@clients.command()
@click.argument("name")
@click.option(
    "--certificate",
    "files",
    multiple=True,
    type=click.Path(path_type=Path),
    help="Revoke only the certificate in this file.",
)
@authority_option
@cluster_option
@timeout_option
@json_option
def revoke(
    *,
    name: str,
    files: tuple[Path, ...],
    authority: Path | None,
    cluster: ClusterLocation,
    timeout: float,
    as_json: bool,
) -> int:
    """Revoke all certificates of the client, observer or operator NAME, and close its connections and sessions.

    The authority signs the revocation, and the cluster commits it to its log. This works with up to f members down.
    """
    from bftkit.admin.clients import revoke_client

    ask = partial(revoke_client, files=files, authority=authority, address=cluster.address, timeout=timeout)
    with cluster.with_explain_hint():
        revoked = anyio.run(ask, cluster.directory, name)
    report = {"name": name, "certificates": [each.certificate for each in revoked]}
    emit(report, "\n".join(map(_line, revoked)), as_json=as_json)
    return FINE
