"""`bftkit query`: read from the state machine."""

from typing import TYPE_CHECKING

import anyio
import rich_click as click

from bftkit.cli.cluster.location import ClusterLocation, cluster_or_observer
from bftkit.cli.options import WordsCommand, emit, json_option, timeout_option, to_query, to_text

if TYPE_CHECKING:
    from bftkit.client.ordered_reads import QueryResult


@click.command(cls=WordsCommand)
@click.argument("request", nargs=-1, required=True)
@click.option("--stale-ok", is_flag=True, help="Accept a result that may be outdated, but is faster.")
@cluster_or_observer
@timeout_option
@json_option
def query(request: tuple[str, ...], stale_ok: bool, cluster: ClusterLocation, timeout: float, as_json: bool) -> None:
    """Send REQUEST, a query in the words of the application, such as: get colour.

    The result includes every command that was acknowledged to any client before.
    """
    application = cluster.application()
    encoded = to_query(application, request)
    with cluster.pointing_to_explain():
        found = anyio.run(_query, cluster, encoded, timeout, stale_ok)
    text = to_text(application, found.answer, encoded)
    document = {
        "height": found.height,
        "result": text,
        "result_hex": found.answer.hex(),
        "certificate": None,
        "stale_ok": stale_ok,
    }
    emit(document, text, as_json=as_json)


async def _query(cluster: ClusterLocation, request: bytes, timeout: float, stale_ok: bool) -> "QueryResult":

    async with cluster.client(sessions=0, open_timeout_s=timeout) as client:
        return await client.read(request, timeout=timeout, stale_ok=stale_ok)
