"""Streaming routes for watches, events and blocks, over Server-Sent Events and WebSocket."""

import re
from collections import Counter
from collections.abc import AsyncIterator, Awaitable, Callable, Mapping
from contextlib import asynccontextmanager, suppress
from functools import lru_cache, partial

import anyio
from anyio.abc import TaskStatus
from starlette.requests import HTTPConnection
from starlette.types import Receive, Scope, Send

from bftkit.client.client import Client
from bftkit.client.internals import ClientInternals
from bftkit.errors import BftkitError
from bftkit.host.embedding.background import BackgroundTask
from bftkit.web.calls import check_call_size, named_call
from bftkit.web.documents import BlockDocuments, JsonCalls
from bftkit.web.guard import TOKEN_PARAMETER, Admission, ConcurrencyLimit, require
from bftkit.web.problems import HttpProblem, ProblemCode, problem_of
from bftkit.web.settings import GatewaySettings
from bftkit.web.tokens import Right, Tokens
from bftkit.web.turns import Turns
from bftkit.web.upstream import (
    WHOLE,
    WRITE_FRAMES,
    Backlog,
    BlockUpstream,
    Cursor,
    PushMessage,
    Upstream,
    WatchUpstream,
    id_of,
)

TICK_S = 0.5
"""Seconds between checks for stalled stream readers.

The check is periodic because a per-message timer would cost as much as sending the message.
"""
QUIET_TICKS = 30
"""Number of idle ticks after which a reader is sent its stream position.

The message also serves as a keepalive for proxies.
"""
LINGER_TICKS = 20
"""Number of ticks for which an unused subscription stays open.

Subscriptions are kept for reuse because the gateway cannot cancel them on the members.
"""
MESSAGES_PER_PUSH = 64
CATCHING_UP = 32
"""Maximum number of readers fetching old blocks concurrently.

One user may hold at most half of these slots, because a stalled reader keeps its slot.
"""
FAREWELL_TIMEOUTS = 3
"""Number of timeout periods allowed for sending the final error to a dropped reader."""

CURSOR_PATTERN = r"^([0-9]{1,18})(?:\.([0-9]{1,18}))?$"
_SSE_HEADERS = [
    (b"content-type", b"text/event-stream"),
    (b"cache-control", b"no-store"),
    (b"x-accel-buffering", b"no"),
]


@lru_cache(maxsize=16)
def _position(cursor: Cursor) -> PushMessage:
    return PushMessage(cursor, "position", {})


class _Reader:
    """One client's stream.

    The response is deferred until the first message, so that an earlier error can set the HTTP status.
    """

    def __init__(self, request: HTTPConnection, admission: Admission, send: Send, cursor: Cursor) -> None:
        self.admission = admission
        self.cursor = cursor
        """The stream position up to which all messages have been sent."""
        self.kinds: frozenset[str] = frozenset()
        self.scope = anyio.CancelScope()
        self.problem: HttpProblem | None = None
        self.has_begun = False
        self.is_sending = False
        self.tick = 0
        """The tick at which the latest send started."""
        self._is_websocket = request.scope["type"] == "websocket"
        self._send = send
        self._write_frames: Callable[[bytes], bool] | None = (request.scope.get("extensions") or {}).get(WRITE_FRAMES)

    def drop(self, problem: HttpProblem) -> None:
        self.problem = problem
        self.scope.cancel()

    async def begin(self) -> None:
        head = {"type": "http.response.start", "status": 200, "headers": _SSE_HEADERS}
        await self._send({"type": "websocket.accept"} if self._is_websocket else head)
        self.has_begun = True

    async def push(self, messages: list[PushMessage], end: Cursor, tick: int) -> None:
        """Send the messages that match the reader's filter, and advance the cursor to `end`.

        An idle reader is periodically sent its stream position instead.
        """
        self.is_sending, is_quiet, last_tick, self.tick = True, True, self.tick, tick
        if not self.has_begun:
            await self.begin()
            if self.cursor[0] >= 0:
                messages = [_position(self.cursor), *messages]
        for message in messages:
            if not self.kinds or message.kind is None or message.kind in self.kinds:
                await self._send(message.websocket if self._is_websocket else message.sse)
                self.cursor, is_quiet = message.cursor, False
        self.cursor = max(self.cursor, end)
        if is_quiet and tick - last_tick >= QUIET_TICKS:
            await self._send(_position(self.cursor).websocket if self._is_websocket else _position(self.cursor).sse)
        elif is_quiet:
            self.tick = last_tick
        self.is_sending = False

    async def await_news(self, backlog: Backlog, news: anyio.Event) -> None:
        """Wait until the reader's task has messages to send.

        Meanwhile the backlog may write directly, which is cheaper than waking the task.
        """
        if self._write_frames is None or self.kinds or news.is_set() or self.cursor != backlog.top:
            await news.wait()
            return
        woken = backlog.idle[self._take] = anyio.Event()
        try:
            await woken.wait()
        finally:
            del backlog.idle[self._take]

    def _take(self, frames: bytes, end: Cursor) -> bool:
        if self.problem is not None or self._write_frames is None or not self._write_frames(frames):
            return False
        self.cursor = end
        return True

    async def end(self, problem: HttpProblem) -> None:
        """Send the error and the position to resume from, then close the stream."""
        message = PushMessage(None, "problem", problem.document() | {"after": id_of(max(self.cursor, (0, WHOLE)))})
        if self._is_websocket:
            await self._send(message.websocket)
            code, reason = 4000 + problem.code.status, problem.code.name.lower()
            await self._send({"type": "websocket.close", "code": code, "reason": reason})
        else:
            await self._send(message.sse | {"more_body": False})

    async def await_disconnect(self, receive: Receive) -> None:
        while not (kind := (await receive())["type"]).endswith(".disconnect"):
            if kind == "websocket.receive":
                self.drop(HttpProblem(ProblemCode.MALFORMED, "this stream does not accept messages"))
                return
        self.scope.cancel()


class StreamEndpoint:
    """Adapts a stream handler to ASGI, for both HTTP and WebSocket routes."""

    def __init__(self, handle: Callable[[HTTPConnection, Receive, Send], Awaitable[None]]) -> None:
        self._handle = handle

    async def __call__(self, scope: Scope, receive: Receive, send: Send) -> None:
        """Handle a request."""
        if scope["type"] == "websocket":
            await receive()  # websocket.connect
        await self._handle(HTTPConnection(scope), receive, send)


class _Shared:
    """A reference-counted subscription."""

    def __init__(self, upstream: Upstream, payer: str | None) -> None:
        self.upstream = upstream
        self.payer = payer
        """The user whose quota the watch counts against, or None for a block subscription."""
        self.readers = 0
        self.idle_ticks = 0


class StreamRoutes:
    """Stream handlers and their shared subscriptions."""

    def __init__(
        self,
        client: Client,
        calls: Mapping[str, JsonCalls],
        documents: BlockDocuments,
        tokens: Tokens,
        settings: GatewaySettings,
        problems: Counter[ProblemCode],
    ) -> None:
        self._client = client
        self._calls = calls
        self._documents = documents
        self._tokens = tokens
        self._timeout_s = settings.timeout_s
        self._limit = ConcurrencyLimit(settings.streams, "open streams")
        self._watches = ConcurrencyLimit(settings.watches, "distinct watches")
        self.limits: dict[str, ConcurrencyLimit] = {"streams": self._limit, "watches": self._watches}
        self._problems = problems
        self._catching_up = Turns(CATCHING_UP)
        self._shared: dict[bytes, _Shared] = {}
        """The subscriptions by encoded query, which is empty for the block subscription."""
        self._readers: set[_Reader] = set()
        self._ticker: BackgroundTask | None = None
        self._tick = 0
        self._is_closed = False

    async def blocks(self, request: HTTPConnection, receive: Receive, send: Send) -> None:
        """Stream the blocks after a given height."""
        await self._follow("block", require(request, Right.BLOCKS), request, receive, send)

    async def events(self, request: HTTPConnection, receive: Receive, send: Send) -> None:
        """Stream the events that follow the request's resume position."""
        await self._follow("event", require(request, Right.EVENTS), request, receive, send)

    async def _follow(
        self, name: str, admission: Admission, request: HTTPConnection, receive: Receive, send: Send
    ) -> None:
        known = ["after", "kind"] if name == "event" else ["after"]
        if unknown := sorted(request.query_params.keys() - {*known, TOKEN_PARAMETER}):
            raise HttpProblem(ProblemCode.MALFORMED, f"unknown parameter {unknown[0]!r}; allowed: {', '.join(known)}")
        cursor = _resume_cursor(request, request.query_params.get("after"))
        reader = _Reader(request, admission, send, cursor or (0, WHOLE))
        reader.kinds = frozenset(request.query_params.getlist("kind"))
        ClientInternals(self._client).feed().refuse_later_generation(reader.cursor[0])
        make = partial(BlockUpstream, self._client, self._documents, self._timeout_s)
        async with (
            self._reading(reader, request, receive),
            self._joined(b"", make, name, None) as (upstream, backlog),
        ):
            reader.cursor = cursor or backlog.top
            while reader.cursor < backlog.floor and isinstance(upstream, BlockUpstream):
                async with self._catching_up.turn(admission.user):
                    if reader.cursor < backlog.floor:
                        await reader.push(*await upstream.page(name, reader.cursor), self._tick)
            await self._push(reader, upstream, backlog)

    async def watch(self, request: HTTPConnection, receive: Receive, send: Send) -> None:
        """Stream a query's current answer and its later changes."""
        admission, calls = require(request, Right.READ), named_call(self._calls, request, is_query=True)
        own = {"after", TOKEN_PARAMETER} - calls.fields.keys()
        query = calls.from_parameters(each for each in request.query_params.multi_items() if each[0] not in own)
        check_call_size(query, self._client)
        known = _resume_cursor(request, request.query_params.get("after") if "after" in own else None)
        reader = _Reader(request, admission, send, (-1, WHOLE))
        make = partial(WatchUpstream, self._client, calls.procedure, query, self._timeout_s)
        async with (
            self._reading(reader, request, receive),
            self._joined(query, make, "answer", admission.user) as joined,
        ):
            if known == joined[1].top:  # at any other height, the answer may have differed
                reader.cursor = joined[1].top
            await self._push(reader, *joined)

    async def _push(self, reader: _Reader, upstream: Upstream, backlog: Backlog) -> None:
        """Send a backlog's messages as they arrive, until cancelled.

        Raises:
            HttpProblem: The subscription failed, or the reader fell behind.
        """
        while True:
            news = backlog.news
            if reader.cursor < backlog.floor:
                raise HttpProblem(
                    ProblemCode.TOO_SLOW,
                    "stream reader too slow: it fell behind the gateway's backlog; reconnect to resume",
                )
            messages = backlog.after(reader.cursor, MESSAGES_PER_PUSH)
            has_more = len(messages) == MESSAGES_PER_PUSH
            problem = upstream.problem
            await reader.push(messages, messages[-1].cursor if has_more else backlog.top, self._tick)
            if has_more:
                await anyio.lowlevel.checkpoint()
            elif problem is not None:
                raise problem.with_traceback(None)
            else:
                await reader.await_news(backlog, news)

    @asynccontextmanager
    async def _reading(self, reader: _Reader, request: HTTPConnection, receive: Receive) -> AsyncIterator[None]:
        """Run the `with` body until the reader disconnects, is dropped or fails.

        If the stream ends with an error, the error is sent to the reader.
        """
        if request.scope.get("method") == "HEAD":
            raise HttpProblem(ProblemCode.MALFORMED, "streams do not support HEAD; use GET")
        reader.admission.move_to(self._limit)
        self._readers.add(reader)
        try:
            async with anyio.create_task_group() as tasks:
                tasks.start_soon(reader.await_disconnect, receive)
                # ASGI servers raise OSError when sending to a disconnected client.
                with reader.scope, suppress(OSError):
                    try:
                        yield
                    except (HttpProblem, BftkitError) as error:
                        reader.problem = problem_of(error)
                tasks.cancel_scope.cancel()
        finally:
            self._readers.discard(reader)
        if not reader.has_begun:
            raise (reader.problem or HttpProblem(ProblemCode.TOO_SLOW, "the reader disconnected")).with_traceback(None)
        if reader.problem is not None:
            self._problems[reader.problem.code] += 1
            with anyio.move_on_after(FAREWELL_TIMEOUTS * self._timeout_s), suppress(OSError):
                await reader.end(reader.problem)

    @asynccontextmanager
    async def _joined(
        self, query: bytes, make: Callable[[], Upstream], name: str, payer: str | None
    ) -> AsyncIterator[tuple[Upstream, Backlog]]:
        """Yield a query's subscription and the named backlog, subscribing first if necessary."""
        if self._is_closed:
            raise HttpProblem(ProblemCode.UNAVAILABLE, "the gateway is closed", retry_after=1)
        shared = self._shared.get(query)
        if is_new := shared is None or shared.upstream.problem is not None:
            self._forget(query)
            if payer is not None:
                self._watches.take(payer)
            self._shared[query] = _Shared(make(), payer)
        shared = self._shared[query]
        upstream, backlog = shared.upstream, None
        shared.readers += 1
        try:
            if is_new:
                with anyio.CancelScope(shield=True):  # other readers rely on it
                    await upstream.task.start()
                    if self._ticker is None:
                        self._ticker = BackgroundTask(self._check_readers)
                        await self._ticker.start()
            with anyio.move_on_after(self._timeout_s + 1):
                backlog = await upstream.join(name)
            if upstream.problem is not None:
                raise upstream.problem.with_traceback(None)
            if backlog is None:
                raise HttpProblem(
                    ProblemCode.UNAVAILABLE,
                    f"timed out after {self._timeout_s:g} s waiting for the cluster",
                    retry_after=1,
                )
            backlog.readers += 1
            try:
                yield upstream, backlog
            finally:
                backlog.readers -= 1
        finally:
            shared.readers, shared.idle_ticks = shared.readers - 1, 0

    def _forget(self, query: bytes) -> _Shared | None:
        shared = self._shared.pop(query, None)
        if shared is not None and shared.payer is not None:
            self._watches.release(shared.payer)
        return shared

    async def _check_readers(self, *, task_status: TaskStatus[None]) -> None:
        """Periodically drop readers that have stalled or whose token was withdrawn, and close unused subscriptions."""
        task_status.started()
        while self._shared:
            await anyio.sleep(TICK_S)
            self._tick += 1
            self._tokens.refresh()
            overdue = self._tick - 1 - self._timeout_s / TICK_S
            for reader in self._readers:
                if reader.is_sending and reader.tick <= overdue:
                    reader.drop(HttpProblem(ProblemCode.TOO_SLOW, f"the reader has stalled for {self._timeout_s:g} s"))
                elif reader.admission.token is not None and reader.admission.token not in self._tokens:
                    reader.drop(HttpProblem(ProblemCode.UNAUTHORIZED, "the token was withdrawn"))
            for query, shared in list(self._shared.items()):
                shared.idle_ticks += 1
                if not shared.readers and shared.idle_ticks > LINGER_TICKS and self._shared.get(query) is shared:
                    self._forget(query)
                    await shared.upstream.task.cancel()
                for backlog in shared.upstream.backlogs.values():
                    backlog.quiet_ticks += 1
                    if backlog.quiet_ticks >= QUIET_TICKS:
                        backlog.wake()
        self._ticker = None

    async def close(self) -> None:
        """End all streams and subscriptions, and refuse new ones."""
        self._is_closed = True
        for reader in self._readers:
            reader.drop(HttpProblem(ProblemCode.UNAVAILABLE, "the gateway is closed", retry_after=1))
        if self._ticker is not None:
            await self._ticker.cancel()
        while self._shared:
            await self._shared.popitem()[1].upstream.task.cancel()


def _resume_cursor(request: HTTPConnection, after: str | None) -> Cursor | None:
    """Return the resume position.

    `Last-Event-ID` overrides `after`, because an EventSource reuses its first URL.
    """
    text = request.headers.get("last-event-id", after)
    if text is None:
        return None
    if (found := re.fullmatch(CURSOR_PATTERN, text)) is None:
        raise HttpProblem(ProblemCode.MALFORMED, f"the resume position must be a height or a message id, not {text!r}")
    height = int(found[1])
    return height, WHOLE if found[2] is None or not height else int(found[2])
