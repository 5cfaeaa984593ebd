"""`bftkit watch`: follow the answer to a query, or the members of a running cluster."""

import time
from collections.abc import Sequence
from contextlib import aclosing
from functools import partial
from typing import Any

import anyio
import msgspec
import rich_click as click

from bftkit.cli.cluster.location import ClusterLocation, cluster_or_observer
from bftkit.cli.main import FINE, UNREACHABLE
from bftkit.cli.options import Integer, Number, WordsCommand, emit, json_option, to_query, to_text
from bftkit.cli.signals import ends_on_signals, until_signal
from bftkit.client.status.node_status import NodeStatus, SilentNode
from bftkit.core.checkpoint import block_count

POLL_S = 0.5
"""Pause between two status requests."""
ROOT_DIGITS = 12
"""How many digits of a state root are shown."""


@click.command(cls=WordsCommand)
@click.argument("words", metavar="[METHOD [ARGUMENT]...]", nargs=-1)
@cluster_or_observer
@click.option("--seconds", type=Number(0, min_open=True), help="Stop after so many seconds.")
@click.option("--events", type=Integer(1), help="Stop after so many events.")
@json_option
def watch(
    *, words: tuple[str, ...], cluster: ClusterLocation, seconds: float | None, events: int | None, as_json: bool
) -> int:
    """Print the answer to a query whenever it changes, such as: get colour.

    Without a query, print new heights, view changes, and replicas that stop or return. Ctrl-C ends both.
    """
    if as_json and seconds is None and events is None:
        raise click.UsageError("--json prints one document at the end: set the end with --seconds or --events")
    if words:
        return _watch_query(words, cluster, seconds, events, as_json=as_json)
    if cluster.observer:
        raise click.UsageError("--observer needs a query: without one, this watches the members")
    groups, seen = cluster.each_group(), list[dict[str, Any]]()
    watchers = [Watcher(quiet=as_json, group=each.group, events=seen) for each in groups]
    with ends_on_signals() if seconds or events else until_signal():
        anyio.run(_follow, watchers, cluster, seconds, events)
    if as_json:
        replicas = [
            msgspec.to_builtins(status) | group.in_json()
            for group, watcher in zip(groups, watchers, strict=True)
            for status in watcher.known.values()
        ]
        emit({"events": seen, "replicas": replicas}, "", as_json=True)
    return FINE if any(watcher.has_replies for watcher in watchers) else UNREACHABLE


async def _follow(
    watchers: Sequence["Watcher"], cluster: ClusterLocation, seconds: float | None, events: int | None
) -> None:
    """Poll each group until the time is over, there are enough events, or no replica has replied the first time."""
    from bftkit.app.typed.routing import in_all

    end = None if seconds is None else time.monotonic() + seconds

    async def poll(number: int) -> None:
        watcher, group = watchers[number], client.groups[number]
        if (opening := group._runtime.opening) is not None:  # members that were not dialled yet are not down
            with anyio.move_on_after(seconds):
                await opening.wait()
        while True:
            watcher.take(await group.admin.status())
            over = end is not None and time.monotonic() >= end
            enough = events is not None and len(watcher.events) >= events
            if over or enough or all(each.known and not each.has_replies for each in watchers):
                return
            await anyio.sleep(POLL_S)

    async with cluster.client(as_operator=True, sessions=0) as client:
        await in_all(range(len(watchers)), poll)


def _watch_query(
    words: Sequence[str], cluster: ClusterLocation, seconds: float | None, most: int | None, *, as_json: bool
) -> int:
    from bftkit.client.following.read_timeout import ReadTimeout

    application = cluster.application()
    request, answers, count = to_query(application, words), list[dict[str, str]](), 0
    cluster = cluster.for_call(application, request)

    async def follow() -> None:
        nonlocal count
        async with cluster.group_client(sessions=0) as client, aclosing(client.watch_query(request)) as stream:
            with anyio.move_on_after(seconds):
                await ReadTimeout().repeat(partial(cluster.require_schema, client, request), client._feed)
                while count != most:
                    answer, count = await anext(stream), count + 1
                    text = to_text(application, answer, request)
                    if as_json:
                        answers.append({"result": text, "result_hex": answer.hex()})
                    else:
                        click.echo(text)

    with ends_on_signals() if seconds or most else until_signal(), cluster.pointing_to_explain():
        anyio.run(follow)
    if as_json:
        emit({"answers": answers}, "", as_json=True)
    return FINE if count else UNREACHABLE


class Watcher:
    """Compares the status of the replicas with the one before."""

    def __init__(
        self, *, quiet: bool = False, group: int | None = None, events: list[dict[str, Any]] | None = None
    ) -> None:
        """The watchers of several groups share one list of `events`."""
        self._group = group
        self._quiet = quiet
        self._started = time.monotonic()
        self.known: dict[str, NodeStatus | SilentNode] = {}
        """The last status of each replica."""
        self.height: int = 0
        """The highest height of any replica."""
        self.events: list[dict[str, Any]] = [] if events is None else events
        self._failed_views: dict[str, int] = {}
        """The highest number of failed views that each replica has had."""
        self.has_replies: bool = False
        """Whether any replica has ever replied."""

    def take(self, replicas: Sequence[NodeStatus | SilentNode]) -> None:
        """Record an event for everything that is new in the status of all replicas."""
        for status in replicas:
            before = self.known.get(status.id)
            self.known[status.id] = status
            self._compare(before, status)
        answering = [status for status in replicas if isinstance(status, NodeStatus)]
        self.has_replies = self.has_replies or bool(answering)
        highest = max(answering, key=lambda status: status.height, default=None)
        if highest is not None and highest.height > self.height:
            height, root = highest.height, highest.state_root[:ROOT_DIGITS]
            added = block_count(height - self.height)
            self._record("committed", "", f"height {height} (+{added}), state {root}", height=height)
            self.height = height

    def _compare(self, before: NodeStatus | SilentNode | None, after: NodeStatus | SilentNode) -> None:
        name = after.id
        if isinstance(after, SilentNode):
            if not isinstance(before, SilentNode):
                self._record("down", name, f"does not reply: {after.error}")
            return
        failed = failed_views(after)
        if not isinstance(before, NodeStatus):
            self._failed_views[name] = failed
            self._record("up", name, f"{after.engine}, epoch {after.epoch}, view {after.view}, height {after.height}")
        elif after.epoch != before.epoch:
            self._failed_views[name] = failed  # each epoch starts with view 0
            self._record("epoch", name, f"epoch {after.epoch}, {after.engine}", epoch=after.epoch)
        elif failed > self._failed_views[name]:
            self._failed_views[name] = failed
            self._record("view", name, f"view {after.view}, leader {after.leader or 'unknown'}", view=after.view)

    def _record(self, kind: str, name: str, text: str, **fields: Any) -> None:
        at = round(time.monotonic() - self._started, 2)
        if self._group is not None:
            fields["group"], text = self._group, f"group {self._group}: {text}"
        self.events.append({"at_s": at, "kind": kind, "id": name or None, "text": text, **fields})
        if not self._quiet:
            click.echo(f"{at:8.2f} s  {kind:<9} {name:<5} {text}")


def failed_views(status: NodeStatus) -> int:
    """Return how many views of a replica have passed without a commit.

    Engines such as HotStuff use a new view for each position, so only the views beyond those have failed.
    """
    from bftkit.errors import EngineError
    from bftkit.plugins import load_engine

    try:
        committed = status.position if load_engine(status.engine).view_for_each_position else 0
    except EngineError:  # the cluster may run an engine that is not installed here
        committed = 0
    return status.view - committed
