"""The gateway's own subscriptions. All readers share one, and each message is encoded once."""

import logging
from abc import ABC, abstractmethod
from bisect import bisect_right
from collections.abc import Callable
from contextlib import aclosing
from functools import partial
from typing import Any

import anyio
import msgspec
from anyio.abc import TaskStatus
from websockets.frames import Frame, Opcode

from bftkit.app.typed.procedures import Procedure
from bftkit.app.typed.schema import Schema
from bftkit.client.client import Client
from bftkit.client.following.read_timeout import ReadTimeout
from bftkit.client.following.subscriptions import FIRST_PAUSE_S, LONGEST_PAUSE_S, Block
from bftkit.client.internals import ClientInternals
from bftkit.errors import BftkitError, ClientError, HistoryTrimmed, NotReady
from bftkit.host.embedding.background import BackgroundTask
from bftkit.web.documents import BlockDocuments, result_json
from bftkit.web.problems import HttpProblem, ProblemCode, block_problem, problem_of

BACKLOG_BYTES = 4 << 20
"""A backlog keeps between once and twice as many bytes of messages. A reader that lags by more is dropped."""
MESSAGE_BYTES = 512
"""What a message counts beside its text."""
PAGE_BLOCKS, PAGE_BYTES = 256, 512 << 10
"""Where a page for a reader that catches up ends."""
WATCH_BYTES = 1 << 20
"""Longest answer of a watched query."""

AT_ONCE_BYTES = 16 << 10
"""So much of one height is written to idle readers directly. More goes through their tasks, which can wait."""
WRITE_FRAMES = "bftkit.write_frames"
"""The ASGI extension by which our own server lets one task write to many WebSockets."""

WHOLE = 1 << 62
"""The index of a place that lies behind all events of its block."""

Place = tuple[int, int]
"""A height, and the index of an event in that block."""

_log = logging.getLogger("bftkit")


def id_of(place: Place) -> str:
    """Return a place as readers see it: "12" behind all of block 12, "12.0" behind its first event."""
    return str(place[0]) if place[1] == WHOLE else f"{place[0]}.{place[1]}"


class PushMessage:
    """One message, as the ASGI events that send it."""

    __slots__ = ("kind", "place", "size", "sse", "websocket")

    def __init__(self, place: Place | None, name: str, members: dict[str, Any]) -> None:
        head = {"type": name} if place is None else {"type": name, "id": id_of(place)}
        data = msgspec.json.encode(head | members)
        self.place: Place = place or (0, 0)
        self.kind: str | None = members.get("kind")
        """Of an event."""
        self.size: int = len(data) + MESSAGE_BYTES
        # What a reader has asked for has no name of its own in SSE, so that `onmessage` gets it.
        lines = "" if place is None else f"id: {head['id']}\n"
        lines += f"event: {name}\n" if name in ("position", "problem") else ""
        body = b"%sdata: %s\n\n" % (lines.encode(), data)
        self.sse: dict[str, Any] = {"type": "http.response.body", "body": body, "more_body": True}
        self.websocket: dict[str, Any] = {"type": "websocket.send", "text": data.decode()}

    def frame(self) -> bytes:
        """Return it as a server's WebSocket frame."""
        return Frame(Opcode.TEXT, self.websocket["text"].encode()).serialize(mask=False)


class Backlog:
    """The latest messages of one stream."""

    def __init__(self, height: int) -> None:
        self.floor: Place = (height, WHOLE)
        """It has all messages behind this place."""
        self.top: Place = self.floor
        """It has all messages up to this place."""
        self.news: anyio.Event = anyio.Event()
        """Is set, and replaced, when readers should look again."""
        self.idle: dict[Callable[[bytes, Place], bool], anyio.Event] = {}
        """Readers that have had all messages, and can take frames up to a place; each with what wakes it otherwise."""
        self.readers: int = 0
        self.quiet_ticks: int = 0
        """Counted up by the owner, since the readers were last woken."""
        self._messages: list[PushMessage] = []
        self._bytes = 0

    def after(self, place: Place, most: int) -> list[PushMessage]:
        """Return the first messages behind a place."""
        start = bisect_right(self._messages, place, key=lambda message: message.place)
        return self._messages[start : start + most]

    def append(self, height: int, messages: list[PushMessage]) -> None:
        """Add the messages of the next height."""
        self.top = (height, WHOLE)
        if not messages:
            return
        if self._bytes > 2 * BACKLOG_BYTES:
            count = 0
            while self._bytes > BACKLOG_BYTES:
                self._bytes -= self._messages[count].size
                count += 1
            self.floor = self._messages[count - 1].place
            del self._messages[:count]
        self._insert(len(self._messages), messages)
        is_short = self.idle and sum(message.size for message in messages) <= AT_ONCE_BYTES
        self.wake(b"".join(message.frame() for message in messages) if is_short else b"")

    def prepend(self, floor: Place, messages: list[PushMessage], end: Place) -> None:
        """Add the messages between two places, if they join it and fit: after a restart all readers want the same."""
        if floor < self.floor <= end and self._bytes < BACKLOG_BYTES:
            self._insert(0, [message for message in messages if floor < message.place <= self.floor])
            self.floor = floor

    def replace(self, height: int, message: PushMessage) -> None:
        """Keep one message only."""
        self._messages, self._bytes = [], 0
        self.append(height, [message])

    def _insert(self, index: int, messages: list[PushMessage]) -> None:
        self._messages[index:index] = messages
        self._bytes += sum(message.size for message in messages)

    def wake(self, frames: bytes = b"") -> None:
        """Let the readers look again, except the idle ones that take these frames of the newest messages."""
        for take, event in self.idle.items():
            if not (frames and not event.is_set() and take(frames, self.top)):
                event.set()
        news, self.news, self.quiet_ticks = self.news, anyio.Event(), 0
        news.set()


class Upstream(ABC):
    """One subscription, with its task."""

    def __init__(self, client: Client) -> None:
        self.backlogs: dict[str, Backlog] = {}
        """By the type of their messages."""
        self.problem: HttpProblem | None = None
        """Why it has ended."""
        self.task: BackgroundTask = BackgroundTask(self._run)
        self._client = client
        self._current = anyio.Event()
        """Set once the backlogs are up to date for the readers that wait to join."""

    async def _run(self, *, task_status: TaskStatus[None]) -> None:
        task_status.started()
        try:
            await self._follow()
        except (HttpProblem, BftkitError) as error:
            self.problem = problem_of(error)
        except Exception:
            _log.exception("a subscription of the gateway has failed")
            self.problem = HttpProblem(
                ProblemCode.DEFECT, "the subscription has failed; the gateway's log has the cause"
            )
        finally:
            self.problem = self.problem or HttpProblem(ProblemCode.UNAVAILABLE, "the gateway is closed", retry_after=1)
            self._current.set()
            for backlog in self.backlogs.values():
                backlog.wake()

    @abstractmethod
    async def _follow(self) -> None:
        """Fill the backlogs until cancelled."""

    @abstractmethod
    async def join(self, name: str) -> Backlog:
        """Return the backlog for a new reader, who then looks at `problem`."""


class BlockUpstream(Upstream):
    """Follows the blocks, for the readers of blocks and of events."""

    def __init__(self, client: Client, documents: BlockDocuments, timeout_s: float) -> None:
        super().__init__(client)
        self._documents = documents
        self._timeout_s = timeout_s
        self._height = 0
        self._schema: Schema | None = None

    async def join(self, name: str) -> Backlog:
        """Return the backlog of "block" or "event"."""
        await self._current.wait()
        return self.backlogs.setdefault(name, Backlog(self._height))

    async def _follow(self) -> None:
        try:
            self._height = await self._client.newest_height(timeout=self._timeout_s)
            if self._height:
                # The members may deny this gateway their blocks: the first reader gets that as its status.
                await self._probe()
            internals = ClientInternals(self._client)
            self._schema = await internals.schema_check.schema(self._timeout_s)
            self._current.set()
            async for block in self._client.blocks(after=self._height):
                self._schema = await ReadTimeout().repeat(internals.schema_check.schema, internals.feed)
                self._height = block.height
                if "block" in self.backlogs and not self.backlogs["block"].readers:
                    del self.backlogs["block"]  # the readers of events need not wait while every command is encoded
                for name, backlog in self.backlogs.items():
                    backlog.append(block.height, self._messages(name, block))
                await anyio.lowlevel.checkpoint()
        except HistoryTrimmed as error:
            raise HttpProblem(ProblemCode.UNAVAILABLE, f"the gateway has lagged: {error}", retry_after=1) from None
        except ClientError as error:
            raise block_problem(error) from None

    async def _probe(self) -> None:
        try:
            await self._client.block_at(self._height, timeout=self._timeout_s)
        except HistoryTrimmed:
            _log.debug("the members keep no block from before their start")

    async def page(self, name: str, place: Place) -> tuple[list[PushMessage], Place]:
        """Fetch messages behind a place that the backlog lacks; return them, and the place that they reach."""
        backlog, messages, size = self.backlogs[name], list[PushMessage](), 0
        after = height = place[0] - (place[1] != WHOLE)
        try:
            with anyio.move_on_after(self._timeout_s):
                async with aclosing(self._client.blocks(after=after)) as blocks:
                    async for block in blocks:
                        height, new = block.height, self._messages(name, block)
                        messages += new
                        size += sum(message.size for message in new)
                        if height >= min(backlog.floor[0], after + PAGE_BLOCKS) or size >= PAGE_BYTES:
                            break
        except ClientError as error:
            raise block_problem(error) from None
        if height == after:
            raise NotReady(f"too few members have sent the block at height {after + 1} in time")
        backlog.prepend((after, WHOLE), messages, (height, WHOLE))
        return [message for message in messages if message.place > place], (height, WHOLE)

    def _messages(self, name: str, block: Block) -> list[PushMessage]:
        height, asdict = block.height, msgspec.structs.asdict
        if name == "block":
            return [PushMessage((height, WHOLE), name, asdict(self._documents.block(block, self._schema)))]
        return [
            PushMessage((height, index), name, {"height": height} | asdict(self._documents.event(event)))
            for index, event in enumerate(block.events)
        ]


class WatchUpstream(Upstream):
    """Follows the answer to one query. It reads when a member reports a change, and when readers join."""

    problem: HttpProblem | None

    def __init__(self, client: Client, procedure: Procedure, query: bytes, timeout_s: float) -> None:
        super().__init__(client)
        self._procedure = procedure
        self._query = query
        self._timeout = ReadTimeout(timeout_s)
        self._backlog = self.backlogs["answer"] = Backlog(-1)
        self._wanted = anyio.Event()
        self._has_changed = True

    async def join(self, name: str) -> Backlog:
        """Return the backlog after a read that has begun after this call, so the first answer is linearizable."""
        self._wanted.set()
        if self.problem is None:
            await self._current.wait()
        return self._backlog

    async def _follow(self) -> None:
        last, pause, waiting = None, FIRST_PAUSE_S, anyio.CancelScope()
        failure: Exception | None = None
        async with anyio.create_task_group() as tasks:
            while failure is None:
                joined, self._current, self._wanted = self._current, anyio.Event(), anyio.Event()
                has_changed, self._has_changed = self._has_changed, False
                try:
                    answer = await self._read(last)
                except (HttpProblem, BftkitError) as error:
                    failure = self.problem = problem_of(error)
                    tasks.cancel_scope.cancel()
                    continue
                finally:
                    joined.set()
                if answer != last or has_changed:
                    # A member that lags reports a change at once.
                    pause = FIRST_PAUSE_S if answer != last else min(2 * pause, LONGEST_PAUSE_S)
                    waiting.cancel()
                    waiting = anyio.CancelScope()
                    tasks.start_soon(self._await_change, answer, 0 if answer != last else pause, waiting)
                last = answer
                await self._wanted.wait()

    async def _read(self, last: bytes | None) -> bytes:
        """Return the present answer, and publish it if it is new."""
        client, internals = self._client, ClientInternals(self._client)
        await self._timeout.repeat(
            partial(internals.schema_check.require, self._procedure, self._query), internals.feed
        )
        found = await self._timeout.repeat(lambda seconds: client.read(self._query, timeout=seconds), internals.feed)
        if len(found.answer) > WATCH_BYTES:
            raise HttpProblem(ProblemCode.TOO_LARGE, f"a watched answer has at most {WATCH_BYTES:,} bytes")
        if found.answer != last:
            height, result = (
                max(found.height or 0, self._backlog.top[0] + 1),
                result_json(self._procedure, found.answer),
            )
            self._backlog.replace(height, PushMessage((height, WHOLE), "answer", {"height": height, "result": result}))
        return found.answer

    async def _await_change(self, answer: bytes, pause_s: float, scope: anyio.CancelScope) -> None:
        with scope:
            await anyio.sleep(pause_s)
            try:
                await ClientInternals(self._client).feed().await_change(self._query, answer)
            except NotReady as error:
                _log.debug("a watch ends with its next read: %s", error)
            self._has_changed = True
            self._wanted.set()
