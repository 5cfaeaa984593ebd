"""`bftkit engine sign`, `submit` and `cancel`: change requests that several operators sign, and their cancellation."""

from collections.abc import Sequence
from dataclasses import replace
from functools import partial
from pathlib import Path
from typing import TYPE_CHECKING

import anyio
import rich_click as click

from bftkit.cli.cluster.location import ClusterLocation, cluster_option
from bftkit.cli.main import FINE
from bftkit.cli.options import EXISTING_FILE, emit, json_option, new_file, print_progress
from bftkit.cli.reconfiguration import (
    Printed,
    change_timeout_option,
    in_turn,
    means_all_groups,
    swap_text,
    tell_problems,
    with_tolerance,
    write_draft,
)
from bftkit.cli.signals import CHANGE_MAY_COME, explain_interruption

if TYPE_CHECKING:
    from bftkit.admin.operator import Operator
    from bftkit.admin.request_file import RequestFile
    from bftkit.core.epoch import Genesis
    from bftkit.core.statement import PrivateKey

TAKEN_BACK: Printed = {"cancelled": True}, "taken back: the cluster stays as it is"
MAY_BE_TAKEN_BACK = "the change may still be taken back"


@click.command("sign")
@click.argument("file", type=EXISTING_FILE)
@click.option(
    "--key",
    "key_files",
    multiple=True,
    type=EXISTING_FILE,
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

    request = _request_of_group(file, cluster)
    signed = request.signed(operator_keys(cluster, key_files, request.genesis))
    print_progress("\n".join(in_words(request)))
    if not yes:
        click.confirm("Sign this?", abort=True, err=True)
    # Read the file again: another operator may have signed it meanwhile.
    return write_draft(file, merged([read_request(file), signed]), as_json=as_json)


def _request_of_group(file: Path, cluster: ClusterLocation) -> "RequestFile":
    """Read a request; raise UsageError if `--group` names another group."""
    from bftkit.admin.request_file import read_request

    request = read_request(file)
    if cluster.group not in (None, group := request.genesis.config.group):
        raise click.UsageError(f"{file} is for group {group}, not for group {cluster.group}")
    return request


def operator_keys(cluster: ClusterLocation, files: Sequence[Path], genesis: "Genesis") -> "Sequence[PrivateKey]":
    """Return the operators' keys in these files, or else in the cluster's folder.

    Raises ConfigurationError if there is none.
    """
    from bftkit.admin.request_file import keys_of_operators, read_operator_keys
    from bftkit.admin.testnet import OPERATOR_FOLDER
    from bftkit.errors import ConfigurationError
    from bftkit.host.network.credentials import read_private_key

    if files:
        return [read_private_key(path) for path in files]
    found = read_operator_keys(cluster.folder)
    if not found:
        raise ConfigurationError(
            f"there is no operator's key in {cluster.folder / OPERATOR_FOLDER}: name one with --key"
        )
    return keys_of_operators(genesis, found)


@click.command("submit")
@click.argument("files", nargs=-1, required=True, type=EXISTING_FILE)
@change_timeout_option
@cluster_option
@json_option
def submit_change(*, files: tuple[Path, ...], timeout: float, cluster: ClusterLocation, as_json: bool) -> int:
    """Submit a request that enough operators have signed, in one of the FILES or in copies of the same request.

    Requests for several groups of a sharded cluster are submitted in turn, each to its group.
    """
    from bftkit.admin.request_file import merged, read_request

    copies: dict[int, list[RequestFile]] = {}
    for request in map(read_request, files):
        copies.setdefault(request.genesis.config.group, []).append(request)
    if cluster.group is not None and list(copies) != [cluster.group]:
        raise click.UsageError(f"not all of the requests are for group {cluster.group}")
    requests, reports = {group: merged(copies[group]) for group in sorted(copies)}, []
    for group, request in requests.items():
        if request.cancels:
            with explain_interruption(MAY_BE_TAKEN_BACK):
                report, text = anyio.run(_cancel, request, replace(cluster, group=group))
        else:
            with explain_interruption(CHANGE_MAY_COME):
                report, text = anyio.run(_submit, request, replace(cluster, group=group), timeout)
        if len(requests) == 1:
            emit(report, text, as_json=as_json)
            return FINE
        click.echo(f"group {group}: {text}", err=as_json)
        reports.append({"group": group, **report})
    emit({"groups": reports}, f"submitted to {len(reports)} groups", as_json=as_json)
    return FINE


async def _submit(request: "RequestFile", cluster: ClusterLocation, timeout: float) -> Printed:
    import msgspec

    from bftkit.admin.cluster_folder import ClusterFolder

    command, folder = request.command(), ClusterFolder(cluster.folder)
    async with cluster.operator() as operator:
        record = await operator.with_pause(await operator.carry_out(command, timeout=timeout))
        report = {"from": request.genesis.config.engine, **msgspec.to_builtins(record)}
        printed = await with_tolerance(operator, cluster.folder, report, swap_text(report))
    folder.update_if_possible(operator)
    tell_problems(folder)
    return printed


@click.command("cancel")
@click.option("--of", "requested", type=EXISTING_FILE, help="The file with the request, where several must sign.")
@click.option(
    "--out",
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

    if (requested is None) != (out is None):
        raise click.UsageError("--of and --out belong together")
    if requested is None or out is None:
        with explain_interruption(MAY_BE_TAKEN_BACK):
            in_turn(cluster, partial(_take_back, cluster), as_json=as_json, persists=True)
        return FINE
    request = msgspec.structs.replace(_request_of_group(requested, cluster), cancels=True, signatures={})
    return write_draft(out, request.signed(operator_keys(cluster, (), request.genesis)), as_json=as_json)


async def _cancel(request: "RequestFile", cluster: ClusterLocation) -> Printed:
    command = request.cancellation()
    async with cluster.operator() as operator:
        await operator.take_back(command)
    return TAKEN_BACK


async def _take_back(cluster: ClusterLocation, operator: "Operator") -> Printed:
    """Take the pending change back with the keys in the cluster's folder."""
    if means_all_groups(cluster) and not await operator.is_changing(cancellable=True):
        return {"cancelled": False}, "no change is under way"
    await operator.take_back()
    return TAKEN_BACK
