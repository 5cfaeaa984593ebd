"""`bftkit query`: read from the state machine."""

from collections.abc import Callable
from typing import TYPE_CHECKING, Any

import anyio
import click

from bftkit.cli.cluster.location import ClusterLocation, cluster_or_observer
from bftkit.cli.options import WordsCommand, emit, json_option, timeout_option, to_query, to_text

if TYPE_CHECKING:
    from bftkit.client.ordered_reads import QueryResult


@click.command(cls=WordsCommand)
@click.argument("request", nargs=-1, required=True)
@click.option("--stale-ok", is_flag=True, help="Accept a possibly stale result in exchange for a faster reply.")
@cluster_or_observer
@timeout_option
@json_option
def query(request: tuple[str, ...], stale_ok: bool, cluster: ClusterLocation, timeout: float, as_json: bool) -> None:
    """Send the query REQUEST to the application, for example: get colour.

    Unless you use --stale-ok or --observer, the result reflects every command previously acknowledged to any client.
    """
    application = cluster.application()
    encoded = to_query(application, request)

    def shown(found: "QueryResult") -> tuple[dict[str, Any], str]:
        text = to_text(application, found.answer, encoded)
        document = {"height": found.height, "result": text, "result_hex": found.answer.hex()}
        return document | {"certificate": None, "stale_ok": stale_ok or bool(cluster.observer)}, text

    print_answer(cluster.for_call(application, encoded), encoded, shown, timeout, stale_ok=stale_ok, as_json=as_json)


def print_answer(
    cluster: ClusterLocation,
    request: bytes,
    shown: Callable[["QueryResult"], tuple[dict[str, Any], str]],
    timeout: float,
    *,
    stale_ok: bool = False,
    as_json: bool,
) -> None:
    """Send a query and print the answer, which `shown` formats as JSON and as text."""

    async def read() -> "QueryResult":
        async with cluster.client(sessions=0, wait_for_replica=True, open_timeout_s=timeout) as client:
            await cluster.require_schema(client, request, timeout, stale_ok=stale_ok)
            return await client.read(request, timeout=timeout, stale_ok=stale_ok)

    with cluster.with_explain_hint():
        found = anyio.run(read)
    emit(*shown(found), as_json=as_json)
