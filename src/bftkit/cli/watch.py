"""`bftkit watch`: print the answer to a query whenever the answer changes."""

from contextlib import aclosing
from functools import partial

import anyio
import rich_click as click

from bftkit.cli.cluster.location import ClusterLocation, cluster_or_observer
from bftkit.cli.main import FINE, UNREACHABLE
from bftkit.cli.options import Integer, Number, WordsCommand, emit, json_option, to_query, to_text
from bftkit.cli.signals import ends_on_signals, until_signal
from bftkit.client.following.read_timeout import ReadTimeout
from bftkit.client.internals import ClientInternals


@click.command(cls=WordsCommand)
@click.argument("words", metavar="METHOD [ARGUMENT]...", nargs=-1, required=True)
@cluster_or_observer
@click.option("--seconds", type=Number(0, min_open=True), help="Stop after this many seconds.")
@click.option("--events", type=Integer(1), help="Stop after this many answers.")
@json_option
def watch(
    *, words: tuple[str, ...], cluster: ClusterLocation, seconds: float | None, events: int | None, as_json: bool
) -> int:
    """Print the answer to a query, such as `get colour`, whenever the answer changes.

    Runs until Ctrl-C, unless you pass --seconds or --events.
    """
    if as_json and seconds is None and events is None:
        raise click.UsageError("--json needs --seconds or --events, because the output is printed on exit")
    application = cluster.application()
    request, answers, count = to_query(application, words), list[dict[str, str]](), 0
    cluster = cluster.for_call(application, request)

    async def follow() -> None:
        nonlocal count
        async with cluster.client(sessions=0) as client, aclosing(client.watch_query(request)) as stream:
            with anyio.move_on_after(seconds):
                await ReadTimeout().repeat(
                    partial(cluster.require_schema, client, request), ClientInternals(client).feed
                )
                while count != events:
                    answer, count = await anext(stream), count + 1
                    text = to_text(application, answer, request)
                    if as_json:
                        answers.append({"result": text, "result_hex": answer.hex()})
                    else:
                        click.echo(text)

    with ends_on_signals() if seconds or events else until_signal(), cluster.with_explain_hint():
        anyio.run(follow)
    if as_json:
        emit({"answers": answers}, "", as_json=True)
    return FINE if count else UNREACHABLE
