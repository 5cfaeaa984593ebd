"""Send to each peer, without letting a slow one delay the others or fill the memory."""

import math
import time
from collections.abc import Awaitable, Callable, Iterator
from contextlib import contextmanager

import anyio
from anyio.abc import TaskGroup

from bftkit.chain.event_loop import Signal
from bftkit.chain.formats.messages import CODEC, Fetch, FetchSnapshot
from bftkit.chain.formats.slices import is_urgent
from bftkit.chain.formats.validator_set import short
from bftkit.chain.network.send_queue import SendQueue
from bftkit.chain.network.transport import Transport
from bftkit.chain.protocol.events import Serve
from bftkit.chain.storage.store import ChainStore

MAX_OUTBOXES = 1_024
"""Number of peers with waiting messages at which requests of further peers without power are dropped."""


class foreign_cancellation:  # noqa: N801
    """Turn a cancellation that the validator has not asked for into an error. It would end a task silently."""

    def __enter__(self) -> None:
        pass

    def __exit__(self, kind: object, error: BaseException | None, traceback: object) -> None:
        is_cancellation = error is not None and isinstance(error, anyio.get_cancelled_exc_class())
        if is_cancellation and anyio.current_effective_deadline() != -math.inf:
            raise RuntimeError("something that it was waiting for has been cancelled") from error


class _Outbox(SendQueue):
    """What waits for one peer. Its messages and its requests each have a task while they wait."""

    def __init__(self) -> None:
        super().__init__()
        self.is_sending: bool = False
        """Whether the task for its messages is running."""
        self.replied: Signal = Signal()
        """Tells the task for its requests that the transport has taken the last reply."""


class Outboxes:
    """The queues in front of a transport."""

    def __init__(
        self,
        transport: Transport,
        store: ChainStore,
        tasks: TaskGroup,
        report: Callable[[str, str], None],
        count: Callable[[str, int], None],
    ) -> None:
        self._transport = transport
        self._count = count
        """Counts a message, given whether it is "sent" or "unsent", and its size."""
        self._try_send: Callable[[bytes, bytes], bool] = getattr(transport, "try_send", lambda peer, data: False)
        """Sends without a task, if the transport can."""
        self.charge: Callable[[bytes, float], None] = getattr(transport, "charge", lambda *_: None)
        """Passes the CPU time that a peer has caused, in seconds, to the default transport."""
        self._wait_for_credit: Callable[[bytes], Awaitable[None]] | None = getattr(transport, "wait_for_credit", None)
        self._store = store
        self._tasks = tasks
        self._report = report
        self._outboxes: dict[bytes, _Outbox] = {}
        # Each has one thread, so that neither strangers nor offers, which read whole snapshots, delay validators.
        self._validator_reader = anyio.CapacityLimiter(1)
        self._other_reader = anyio.CapacityLimiter(1)
        self._offer_reader = anyio.CapacityLimiter(1)

    def peers(self) -> tuple[bytes, ...]:
        """List the connected peers."""
        return tuple(self._transport.peers())

    def strangers(self) -> frozenset[bytes]:
        """Return the connected peers that the default transport knows only because the node is public."""
        return frozenset(getattr(self._transport, "strangers", tuple)())

    def sentries(self) -> tuple[bytes, ...]:
        """List the peers through which the default transport reaches all others."""
        return tuple(getattr(self._transport, "sentries", tuple)())

    def is_online(self) -> bool:
        """Return whether the transport dials and accepts. Only the default one may start before it does."""
        return bool(getattr(self._transport, "is_online", True))

    def _outbox_of(self, peer: bytes) -> _Outbox:
        return self._outboxes.get(peer) or self._outboxes.setdefault(peer, _Outbox())

    def send(self, peers: tuple[bytes, ...] | None, data: bytes) -> None:
        """Send a message to some peers, or to all that are connected. It is dropped for a peer whose queue is full."""
        if peers is None:
            peers = tuple(self._transport.peers())
        may_skip_queue = is_urgent(data)
        for peer in peers:
            if may_skip_queue and peer not in self._outboxes and self._try_send(peer, data):
                self._count("sent", len(data))
            elif (outbox := self._outbox_of(peer)).add(data):
                self._start_sending(peer, outbox)
            else:
                self._count("unsent", len(data))

    def recall(self, prefix: bytes) -> None:
        """Stop sending the bulk data and the shards that begin with some bytes."""
        for outbox in self._outboxes.values():
            outbox.recall(prefix)

    def serve(self, serve: Serve) -> None:
        """Queue a peer's request, unless the peer has too many."""
        if serve.is_validator or len(self._outboxes) < MAX_OUTBOXES:
            outbox = self._outbox_of(serve.peer)
            if not outbox.requests:
                self._tasks.start_soon(self._serve, serve.peer, outbox)
            outbox.add_request(serve)

    def _start_sending(self, peer: bytes, outbox: _Outbox) -> None:
        if not outbox.is_sending:
            outbox.is_sending = True
            self._tasks.start_soon(self._send, peer, outbox)

    async def _send(self, peer: bytes, outbox: _Outbox) -> None:
        while outbox.has_messages:
            data = outbox.take()
            self._count("sent", len(data))
            began = anyio.current_time()
            with self._losing(peer):
                await self._transport.send(peer, data)
            outbox.on_sent(1_000 * (anyio.current_time() - began))
            if not outbox.has_reply:
                outbox.replied.notify()
        outbox.is_sending = False
        if not outbox.requests:
            del self._outboxes[peer]

    async def _serve(self, peer: bytes, outbox: _Outbox) -> None:
        while outbox.requests:
            serve = outbox.first_request()
            with self._losing(peer):
                data = await self._reply(serve) if peer in self._transport.peers() else None
                if data:
                    outbox.add_reply(data)
                    self._start_sending(peer, outbox)
                    await outbox.replied.wait()
            outbox.on_answered(serve)
        if not outbox.is_sending:
            del self._outboxes[peer]

    async def _reply(self, serve: Serve) -> bytes | None:
        if serve.piece is not None:
            return CODEC.encode(serve.piece)
        if self._wait_for_credit is not None:  # one short read from a socket can contain all requests of a peer
            await self._wait_for_credit(serve.peer)
        if isinstance(serve.request, FetchSnapshot):
            reader = self._offer_reader
        else:
            reader = self._validator_reader if serve.is_validator else self._other_reader
        data, seconds = await anyio.to_thread.run_sync(self._read, serve.request, limiter=reader)
        self.charge(serve.peer, seconds)  # the thread competes with the event loop for the interpreter
        return data

    def _read(self, request: Fetch) -> tuple[bytes | None, float]:
        began = time.thread_time()
        return self._store.reply(request), time.thread_time() - began

    @contextmanager
    def _losing(self, peer: bytes) -> Iterator[None]:
        """Treat a failure as a lost message, which the protocol repeats."""
        try:
            with foreign_cancellation():
                yield
        except Exception as error:
            self._report("send-failed", f"cannot send to {short(peer)}: {error!r}")
