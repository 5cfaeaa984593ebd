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

    Unless you use --stale-ok or --observer, the result reflects every command previously acknowledged to any client. In
    a sharded cluster, a query without a key goes to all groups.
    """
    application = cluster.application()
    encoded = to_query(application, request)

    def shown(found: "QueryResult") -> tuple[dict[str, Any], str]:
        text = to_text(application, found.answer, encoded)
        document = {"height": found.height, "result": text, "result_hex": found.answer.hex()}
        return document | {"certificate": None, "stale_ok": stale_ok or bool(cluster.observer)}, text

    print_answers(cluster.for_call(application, encoded), encoded, shown, timeout, stale_ok=stale_ok, as_json=as_json)


def print_answers(
    cluster: ClusterLocation,
    request: bytes,
    shown: Callable[["QueryResult"], tuple[dict[str, Any], str]],
    timeout: float,
    *,
    stale_ok: bool = False,
    as_json: bool,
) -> None:
    """Query all selected groups and print the answers.

    The `shown` callback formats one answer as JSON and as text.
    """
    from bftkit.app.typed.routing import in_all

    async def read() -> list["QueryResult"]:
        open_client = cluster.client if cluster.group is None else cluster.group_client
        async with open_client(sessions=0, wait_for_replica=True, open_timeout_s=timeout) as client:
            await in_all(
                client.groups, lambda group: cluster.require_schema(group, request, timeout, stale_ok=stale_ok)
            )
            return await in_all(client.groups, lambda group: group.read(request, timeout=timeout, stale_ok=stale_ok))

    with cluster.with_explain_hint():
        documents, texts = zip(*map(shown, anyio.run(read)), strict=True)
    if len(documents) == 1:
        emit(documents[0] | cluster.in_json(), texts[0], as_json=as_json)
    else:
        lines = "\n".join(f"group {group}: {text}" for group, text in enumerate(texts))
        emit({"groups": [each | {"group": group} for group, each in enumerate(documents)]}, lines, as_json=as_json)
