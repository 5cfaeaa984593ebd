"""`bftkit engine sign`, `submit` and `cancel`: change requests that several operators sign, and their cancellation."""

from collections.abc import Sequence
from pathlib import Path
from typing import TYPE_CHECKING, Any

import anyio
import rich_click as click

from bftkit.cli.cluster.location import ClusterLocation, cluster_option
from bftkit.cli.main import FINE
from bftkit.cli.options import SECONDS, emit, json_option, new_file, print_progress
from bftkit.cli.reconfiguration import swap_text, tell_problems, write_draft
from bftkit.cli.signals import CHANGE_MAY_COME, explain_interruption

if TYPE_CHECKING:
    from bftkit.admin.request_file import RequestFile
    from bftkit.core.epoch import Genesis
    from bftkit.reconfig.commands import CancelChange
    from bftkit.wire.auth import SigningKey

FILE = click.Path(path_type=Path, exists=True, dir_okay=False)


@click.command("sign")
@click.argument("file", type=FILE)
@click.option(
    "--key",
    "key_files",
    multiple=True,
    type=FILE,
    help="Private key of an operator; by default those in the cluster's folder.",
)
@click.option("--yes", is_flag=True, help="Do not ask.")
@cluster_option
@json_option
def sign_change(*, file: Path, key_files: tuple[Path, ...], yes: bool, cluster: ClusterLocation, as_json: bool) -> int:
    """Show what the request in FILE would change, and add an operator's signature to it.

    The cluster is not needed: what is shown is read from the very bytes that are signed.
    """
    from bftkit.admin.request_file import in_words, merged, read_request

    request = read_request(file)
    signed = request.signed(operator_keys(cluster, key_files, request.genesis))
    print_progress("\n".join(in_words(request)))
    if not yes:
        click.confirm("Sign this?", abort=True, err=True)
    # Read the file again: another operator may have signed it meanwhile.
    return write_draft(file, merged([read_request(file), signed]), as_json=as_json)


def operator_keys(cluster: ClusterLocation, files: Sequence[Path], genesis: "Genesis") -> "Sequence[SigningKey]":
    """Return the operators' keys in these files, or else in the cluster's folder.

    Raises ConfigurationError if there is none.
    """
    from bftkit.admin.request_file import keys_of_operators, read_operator_keys
    from bftkit.admin.testnet import OPERATOR_FOLDER
    from bftkit.errors import ConfigurationError
    from bftkit.network.credentials import read_signing_key

    if files:
        return [read_signing_key(path) for path in files]
    found = read_operator_keys(cluster.folder)
    if not found:
        raise ConfigurationError(
            f"there is no operator's key in {cluster.folder / OPERATOR_FOLDER}: name one with --key"
        )
    return keys_of_operators(genesis, found)


@click.command("submit")
@click.argument("files", nargs=-1, required=True, type=FILE)
@click.option(
    "--timeout",
    default=30.0,
    show_default=True,
    type=SECONDS,
    help="Seconds until a change is taken back that is not live.",
)
@cluster_option
@json_option
def submit_change(*, files: tuple[Path, ...], timeout: float, cluster: ClusterLocation, as_json: bool) -> int:
    """Submit a request that enough operators have signed, in one of the FILES or in copies of the same request."""
    from bftkit.admin.request_file import merged, read_request

    request = merged([read_request(file) for file in files])
    if request.cancels:
        return _take_back(cluster, request.cancellation(), as_json=as_json)
    with explain_interruption(CHANGE_MAY_COME):
        report = anyio.run(_submit, request, cluster, timeout)
    emit(report, swap_text(report), as_json=as_json)
    return FINE


async def _submit(request: "RequestFile", cluster: ClusterLocation, timeout: float) -> dict[str, Any]:
    import msgspec

    from bftkit.admin.cluster_folder import ClusterFolder

    command, folder = request.command(), ClusterFolder(cluster.folder)
    async with cluster.operator() as operator:
        record = await operator.with_pause(await operator.carry_out(command, timeout=timeout))
    folder.update_if_possible(operator)
    tell_problems(folder)
    return {"from": request.genesis.config.engine, **msgspec.to_builtins(record)}


@click.command("cancel")
@click.option("--of", "requested", default=None, type=FILE, help="The file with the request, where several must sign.")
@click.option(
    "--out",
    default=None,
    type=click.Path(path_type=Path, dir_okay=False),
    callback=new_file,
    help="Take nothing back: write what is to be taken back for other operators to sign.",
)
@cluster_option
@json_option
def cancel_change(*, requested: Path | None, out: Path | None, cluster: ClusterLocation, as_json: bool) -> int:
    """Take back the change that is under way, such as one that a member is not ready for.

    This takes as many operators as a change, with their keys in the cluster's folder. Where some keys are elsewhere,
    `--of REQUEST --out FILE` begins a file for `engine sign` and `engine submit`.
    """
    import msgspec

    from bftkit.admin.request_file import read_request

    if (requested is None) != (out is None):
        raise click.UsageError("--of and --out belong together")
    if requested is None or out is None:
        return _take_back(cluster, None, as_json=as_json)
    request = msgspec.structs.replace(read_request(requested), cancels=True, signatures={})
    return write_draft(out, request.signed(operator_keys(cluster, (), request.genesis)), as_json=as_json)


def _take_back(cluster: ClusterLocation, command: "CancelChange | None", *, as_json: bool) -> int:
    """Take a change back with a signed command, or the pending one with the keys in the cluster's folder."""

    async def take_back() -> None:
        async with cluster.operator() as operator:
            await operator.take_back(command)

    with explain_interruption("the change may still be taken back"):
        anyio.run(take_back)
    emit({"cancelled": True}, "taken back: the cluster stays as it is", as_json=as_json)
    return FINE
