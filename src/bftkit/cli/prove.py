"""`bftkit prove` and `bftkit prove-row`: export a proof that a command is in the log, or a row in the state."""

from pathlib import Path
from typing import TYPE_CHECKING, Any, get_args

import anyio
import rich_click as click

from bftkit.cli.cluster.location import ClusterLocation, cluster_or_observer
from bftkit.cli.options import (
    Decorator,
    Integer,
    WordsCommand,
    as_plain,
    emit,
    json_option,
    new_file,
    timeout_option,
    to_command,
    value_as_text,
)
from bftkit.errors import ConfigurationError

if TYPE_CHECKING:
    from bftkit.app.execution.command_proof import CommandProof
    from bftkit.app.typed.row_proof import RowProof

out_option: Decorator = click.option(
    "--out",
    "file",
    default="proof.json",
    show_default=True,
    type=click.Path(path_type=Path),
    callback=new_file,
    help="The file for the proof.",
)


@click.command(cls=WordsCommand)
@click.argument("height", type=Integer(0))
@click.argument("command", nargs=-1, required=True)
@out_option
@cluster_or_observer
@timeout_option
@json_option
def prove(
    height: int, command: tuple[str, ...], file: Path, cluster: ClusterLocation, timeout: float, as_json: bool
) -> None:
    """Write a proof that COMMAND, in the words in which it was submitted, is in the log at HEIGHT.

    A quorum signs the log at each checkpoint, so this waits for the next one. `bftkit verify-proof` verifies the file
    without the cluster.
    """
    from bftkit.admin.proof_file import judge_proof, write_proof

    application = cluster.application()
    data = to_command(application, command)
    cluster = cluster.for_call(application, data)
    proof = anyio.run(_prove, cluster, height, data, timeout)
    write_proof(file, proof)
    place = judge_proof(proof, None).place
    document = {"file": str(file), "height": height, "place": place, "command_hex": data.hex()}
    text = f"{file}: the command is at height {height}, place {place}\nnext: bftkit verify-proof {file}"
    emit(document | cluster.in_json(), text, as_json=as_json)


async def _prove(cluster: ClusterLocation, height: int, command: bytes, timeout: float) -> "CommandProof":

    async with cluster.group_client(sessions=0, open_timeout_s=timeout) as client:
        return await client.admin.prove((height, command), timeout=timeout)


@click.command("prove-row", cls=WordsCommand)
@click.argument("table")
@click.argument("key", nargs=-1, required=True)
@out_option
@cluster_or_observer
@timeout_option
@json_option
def prove_row(
    table: str, key: tuple[str, ...], file: Path, cluster: ClusterLocation, timeout: float, as_json: bool
) -> None:
    """Write a proof of the row that KEY has in a TABLE of the application, or that it has none.

    Write a word for each part of a tuple, and bytes in hexadecimal digits. `bftkit verify-proof` verifies the file
    without the cluster.
    """
    from bftkit.app.typed.machine import TypedMachine
    from bftkit.app.typed.samples import key_from_words
    from bftkit.core.shard_router import group_of

    application = cluster.application()
    if not isinstance(application, TypedMachine):
        raise ConfigurationError("the application of this cluster is no typed class, so it has no tables")
    field = application.interface.table(table)
    typed_key, groups = key_from_words(get_args(field.annotation)[0], key), cluster.each_group()
    named = "" if cluster.group is None else f" --group {cluster.group}"
    cluster = groups[group_of(typed_key, len(groups))]
    with cluster.pointing_to_explain():
        proof = anyio.run(_prove_row, cluster, field, typed_key, timeout)
    proof.save(file)
    document = {"file": str(file), "table": table, "key": as_plain(proof.key), "height": proof.height}
    text = f"{file}: {table}[{value_as_text(proof.key)}] at height {proof.height}\nnext: bftkit verify-proof {file}"
    emit(document | cluster.in_json(), text + named, as_json=as_json)


async def _prove_row(cluster: ClusterLocation, table: Any, key: Any, timeout: float) -> "RowProof[Any]":
    async with cluster.group_client(sessions=0, open_timeout_s=timeout) as client:
        return await client.prove(table, key, timeout=timeout)
