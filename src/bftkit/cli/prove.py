"""`bftkit prove`: export a proof that a command is in the log."""

from pathlib import Path
from typing import TYPE_CHECKING

import anyio
import rich_click as click

from bftkit.cli.cluster.location import ClusterLocation, cluster_option
from bftkit.cli.options import (
    Integer,
    WordsCommand,
    emit,
    json_option,
    new_file,
    timeout_option,
    to_command,
)

if TYPE_CHECKING:
    from bftkit.execution.command_proof import CommandProof


@click.command(cls=WordsCommand)
@click.argument("height", type=Integer(0))
@click.argument("command", nargs=-1, required=True)
@click.option(
    "--out",
    "file",
    default="proof.json",
    show_default=True,
    type=click.Path(path_type=Path),
    callback=new_file,
    help="The file for the proof.",
)
@cluster_option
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

    data = to_command(cluster.application(), command)
    proof = anyio.run(_prove, cluster, height, data, timeout)
    write_proof(file, proof)
    place = judge_proof(proof, None).place
    document = {"file": str(file), "height": height, "place": place, "command_hex": data.hex()}
    text = f"{file}: the command is at height {height}, place {place}\nnext: bftkit verify-proof {file}"
    emit(document, text, as_json=as_json)


async def _prove(cluster: ClusterLocation, height: int, command: bytes, timeout: float) -> "CommandProof":

    async with cluster.client(sessions=0, open_timeout_s=timeout) as client:
        return await client.admin.prove((height, command), timeout=timeout)
