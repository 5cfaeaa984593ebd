"""`bftkit submit`: execute a command on the cluster."""

from typing import TYPE_CHECKING

import anyio
import click

from bftkit.cli.cluster.location import ClusterLocation, cluster_or_observer
from bftkit.cli.options import WordsCommand, emit, json_option, timeout_option, to_command, to_text
from bftkit.cli.signals import explain_interruption
from bftkit.errors import OutcomeUnknown

if TYPE_CHECKING:
    from bftkit.client.receipt import Receipt


@click.command(cls=WordsCommand)
@click.argument("command", nargs=-1, required=True)
@cluster_or_observer
@timeout_option
@json_option
def submit(command: tuple[str, ...], cluster: ClusterLocation, timeout: float, as_json: bool) -> None:
    """Submit COMMAND to the application, for example: put colour blue."""
    application = cluster.application()
    encoded = to_command(application, command)
    cluster = cluster.for_call(application, encoded)
    with (
        explain_interruption(
            "the command may have been executed: check with `bftkit query` before you submit it again"
        ),
        cluster.with_explain_hint(),
    ):
        receipt = anyio.run(submit_once, cluster, encoded, timeout)
    (session_height, session_index), sequence = receipt.command_id
    text = to_text(application, receipt.result, encoded)
    document = {
        "height": receipt.height,
        "result": text,
        "result_hex": receipt.result.hex(),
        "certificate": receipt.certificate,
        "command_id": [[session_height, session_index], sequence],
    }
    emit(document, f"{text} (height {receipt.height})", as_json=as_json)


async def submit_once(cluster: ClusterLocation, command: bytes, timeout: float) -> "Receipt":
    """Submit a command through a temporary client.

    Exceptions from `Client.submit` propagate.
    """
    async with cluster.client(open_timeout_s=timeout) as client:
        await cluster.require_schema(client, command, timeout)
        try:
            return await client.submit(command, timeout=timeout)
        except OutcomeUnknown as error:
            # No later process can repeat the command under the same id, so the outcome stays unknown.
            raise OutcomeUnknown(error.command_id, error.reason, is_final=True, activity=error.activity) from error
