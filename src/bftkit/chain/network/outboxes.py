"""Send to each peer in order, without letting a slow one delay the others or fill the memory."""

import math
from collections import deque
from collections.abc import Callable, Iterator
from contextlib import contextmanager, nullcontext

import anyio
from anyio.abc import TaskGroup

from bftkit.chain.network.transport import Transport
from bftkit.chain.protocol.events import Serve
from bftkit.chain.protocol.messages import CHUNK_BYTES, OVERHEAD_BYTES, REPLY_BYTES, FetchBlocks
from bftkit.chain.protocol.peers import SERVING_TIMEOUTS
from bftkit.chain.protocol.validator_set import short
from bftkit.chain.storage.store import ChainStore

MAX_QUEUED_MESSAGES = 1_024
"""Number of messages that may wait for one peer. Further ones are dropped, and the protocol repeats them."""

SERVED_BYTES = 64 << 20
"""Total size of the replies in flight to peers without power: for new peers, for proven ones, and for snapshots."""


MAX_OUTBOXES = 2_048
"""Number of peers with waiting messages at which requests of further peers without power are dropped."""


class foreign_cancellation:  # noqa: N801
    """Turn a cancellation that the validator has not asked for into an error. It would end a task silently."""

    def __enter__(self) -> None:
        pass

    def __exit__(self, kind: object, error: BaseException | None, traceback: object) -> None:
        is_cancellation = error is not None and isinstance(error, anyio.get_cancelled_exc_class())
        if is_cancellation and anyio.current_effective_deadline() != -math.inf:
            raise RuntimeError("something that it was waiting for has been cancelled") from error


class _Outbox:
    """What waits for one peer. Its messages and its request each have a task while they wait."""

    def __init__(self) -> None:
        self.messages: deque[bytes] = deque()
        self.size: int = 0
        self.request: Serve | None = None
        """The peer's latest request for blocks. They are read only when the peer can take them."""
        self.sending: anyio.Lock = anyio.Lock(fast_acquire=True)


class Outboxes:
    """The queues in front of a transport."""

    def __init__(
        self,
        transport: Transport,
        store: ChainStore,
        tasks: TaskGroup,
        max_message_bytes: int,
        timeout_ms: int,
        report: Callable[[str, str], None],
    ) -> None:
        self._transport = transport
        self._try_send: Callable[[bytes, bytes], bool] = getattr(transport, "try_send", lambda peer, data: False)
        """Sends without a task, if the transport can."""
        self._store = store
        self._tasks = tasks
        self._report = report
        self._queue_bytes = 0
        self._serving_s = SERVING_TIMEOUTS * timeout_ms / 1_000
        self._outboxes: dict[bytes, _Outbox] = {}
        self._readers = {is_validator: anyio.CapacityLimiter(1) for is_validator in (False, True, None)}
        """One thread reads blocks for validators, one for other peers, and one reads snapshots."""
        self._replies = {is_proven: anyio.CapacityLimiter(1) for is_proven in (False, True)}
        self._chunks = anyio.CapacityLimiter(SERVED_BYTES // CHUNK_BYTES)
        self._proven: dict[bytes, None] = {}
        """The peers without power that have taken their last reply in time. Those that never read cannot delay them."""
        self.set_max_message_bytes(max_message_bytes)

    def set_max_message_bytes(self, size: int) -> None:
        """Adapt the queues to the length of the longest message."""
        self._queue_bytes = 2 * size
        for limiter in self._replies.values():
            limiter.total_tokens = SERVED_BYTES // max(REPLY_BYTES, size - OVERHEAD_BYTES)

    def peers(self) -> tuple[bytes, ...]:
        """List the connected peers."""
        return tuple(self._transport.peers())

    def _outbox_of(self, peer: bytes) -> _Outbox:
        return self._outboxes.get(peer) or self._outboxes.setdefault(peer, _Outbox())

    def send(self, peers: tuple[bytes, ...] | None, data: bytes) -> None:
        """Send a message to some peers, or to all that are connected. It is dropped for a peer whose queue is full."""
        for peer in list(self._transport.peers()) if peers is None else peers:
            if peer in self._outboxes or not self._try_send(peer, data):
                self._enqueue(peer, data)

    def _enqueue(self, peer: bytes, data: bytes) -> None:
        outbox = self._outbox_of(peer)
        if len(outbox.messages) < MAX_QUEUED_MESSAGES and outbox.size + len(data) <= self._queue_bytes:
            if not outbox.messages:
                self._tasks.start_soon(self._send, peer, outbox)
            outbox.messages.append(data)
            outbox.size += len(data)

    def serve(self, request: Serve) -> None:
        """Queue a peer's request for blocks, in place of its earlier one."""
        if not request.is_validator and len(self._outboxes) >= MAX_OUTBOXES:
            return
        outbox = self._outbox_of(request.peer)
        if outbox.request is None:
            self._tasks.start_soon(self._serve, request.peer, outbox)
        outbox.request = request

    async def _send(self, peer: bytes, outbox: _Outbox) -> None:
        while outbox.messages:
            with self._losing(peer):
                async with outbox.sending:
                    await self._transport.send(peer, outbox.messages[0])
            outbox.size -= len(outbox.messages.popleft())
        if outbox.request is None:
            del self._outboxes[peer]

    async def _serve(self, peer: bytes, outbox: _Outbox) -> None:
        while (request := outbox.request) is not None:
            with self._losing(peer):
                is_proven = self._proven.pop(peer, False) is None
                lane = self._replies[is_proven] if isinstance(request.request, FetchBlocks) else self._chunks
                async with nullcontext() if request.is_validator else lane:
                    if peer in self._transport.peers():
                        with anyio.fail_after(None if request.is_validator else self._serving_s):
                            await self._reply(request, outbox)
                        self._proven = dict.fromkeys([*self._proven, peer][-MAX_OUTBOXES:])
            if outbox.request == request:
                outbox.request = None
        if not outbox.messages:
            del self._outboxes[peer]

    async def _reply(self, serve: Serve, outbox: _Outbox) -> None:
        reader = self._readers[serve.is_validator if isinstance(serve.request, FetchBlocks) else None]
        if data := await anyio.to_thread.run_sync(self._store.reply, serve.request, limiter=reader):
            async with outbox.sending:
                await self._transport.send(serve.peer, data)

    @contextmanager
    def _losing(self, peer: bytes) -> Iterator[None]:
        """Treat a failure as a lost message, which the protocol repeats."""
        try:
            with foreign_cancellation():
                yield
        except Exception as error:
            self._report("send-failed", f"cannot send to {short(peer)}: {error!r}")
