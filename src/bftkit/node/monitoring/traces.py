"""Trace sampled calls through a member and record their spans (decision 0079).

A client sends a trace note with its request. The member that batches the request forwards a note to every other member
ahead of the batch. Each member then timestamps the effects for that batch. Spans are built from the timestamps later,
outside the member's turns, so no span is ever left open.

Notes are untrusted. Per-sender rate limits and a fixed note lifetime bound memory and CPU use.
"""

import logging
from collections import Counter, deque
from collections.abc import Callable
from dataclasses import dataclass, field
from hashlib import sha256
from time import time_ns
from typing import TYPE_CHECKING, Any

import anyio
import anyio.lowlevel
import msgspec

from bftkit.core.batch import BatchRef
from bftkit.core.channel import PROPOSALS
from bftkit.host.log_lines import log_event
from bftkit.host.storage.wal.log import Log
from bftkit.node.components import NodeComponents
from bftkit.node.driver import MemberDriver
from bftkit.protocol.wire.trace_note import TraceContext, TraceNote, decode_note, encode_note, note_frame
from bftkit.replication.member.effects import Connection, Respond, TraceReceived
from bftkit.replication.replica.outputs import Append, Execute
from bftkit.replication.replica.replica import Replica

if TYPE_CHECKING:
    from bftkit.client.spans import Spans

CLIENTS_RATE = 200
"""Maximum number of TRACE frames accepted per second from all clients combined.

The same limit applies to the frames that this member forwards to its peers.
"""

MEMBER_RATE = 2 * CLIENTS_RATE
"""Maximum number of TRACE frames accepted per second from a peer.

This is twice the sending limit, because one local rate window may overlap two of the peer's windows.
"""

LIFETIME_MS = 20_000
"""Maximum time for which a sampled call is tracked, equal to twice the default client timeout."""

RECORD_S = 0.25
"""Interval between checks for calls whose spans are complete."""

WARNING_MS = 60_000
"""Minimum interval between warnings about dropped spans."""

_LOGGER = logging.getLogger("bftkit.node")
_split_requests = msgspec.msgpack.Decoder(list[msgspec.Raw]).decode


@dataclass(eq=False, slots=True)
class _Call:
    client: bytes
    arrived_ns: int = 0
    """Arrival time of the client's trace note, or 0 if another member received the request."""
    answered_ns: int = 0


@dataclass(slots=True)
class _Request:
    """The calls in one client request that were sampled for tracing."""

    expires_ms: int
    client: bytes
    calls: dict[TraceContext, int] = field(default_factory=dict)
    """Arrival time of each call's trace note, in nanoseconds."""


@dataclass(slots=True)
class _Batch:
    """The sampled calls in a batch, with a local timestamp for each step (0 until the step is reached)."""

    expires_ms: int
    calls: dict[TraceContext, _Call] = field(default_factory=dict)
    attributes: dict[str, str | int] = field(default_factory=dict)
    index: int = 0
    """Index of the batch's record in the log."""
    height: int = 0
    stored_ns: int = 0
    synced_ns: int = 0
    ordered_ns: int = 0
    executed_ns: int = 0


class MemberTraces:
    """Tracks a member's in-flight sampled calls.

    An instance is created only if the program uses an OpenTelemetry SDK.
    """

    def __init__(self, spans: "Spans", parts: NodeComponents, replica: Replica, log: Log) -> None:
        self._spans, self._replica, self._log = spans, replica, log
        self._clock, self._transport = parts.clock, parts.transport
        self._requests: dict[bytes, _Request] = {}
        """Sampled requests, keyed by SHA-256 digest.

        Requests are kept after batching because an epoch change may put a request into a new batch.
        """
        self._batches: dict[bytes, _Batch] = {}
        self._unsynced: deque[_Batch] = deque()
        self._executing: deque[_Batch] = deque()
        self._unanswered: dict[bytes, set[_Call]] = {}
        """Executed calls that await a reply, keyed by the client's public key."""
        self._second = 0
        self._taken = Counter[str | None]()
        """Number of trace notes accepted in the current second, by sender.

        A key is a client name (bytes), a member name (str), or None for all clients combined.
        """
        self._warn_at_ms = 0

    @property
    def depth(self) -> int:
        """Return the number of tracked calls, summed over all requests and batches."""
        return sum(len(each.calls) for table in (self._requests, self._batches) for each in table.values())

    def observe(self, driver: MemberDriver) -> None:
        """Hook into the driver to observe its log syncs and the effects that are traced."""

        def then(perform: Callable[[Any], Any], observe: Callable[[Any], None]) -> Callable[[Any], None]:
            def both(effect: Any) -> None:
                perform(effect)
                observe(effect)

            return both

        observers: dict[type[Any], Callable[[Any], None]] = {
            TraceReceived: self._on_member_note,
            Append: self._on_stored,
            Execute: self._on_ordered,
            Respond: self._on_answered,
        }
        driver.performers |= {kind: then(driver.performers[kind], observe) for kind, observe in observers.items()}
        driver.on_synced = self._on_synced

    # -- notes ------------------------------------------------------------------------------------

    def on_client_note(self, connection: Connection, payload: bytes | memoryview) -> None:
        """Handle the payload of a client's TRACE frame."""
        if self._admits(None, CLIENTS_RATE) and (note := decode_note(payload)) is not None:
            new = _Request(self._clock.now_ms() + LIFETIME_MS, connection.public_key)
            self._requests.setdefault(note.subject, new).calls.setdefault(note.context, time_ns())

    def _on_member_note(self, effect: TraceReceived) -> None:
        if self._admits(effect.peer, MEMBER_RATE) and (note := decode_note(effect.payload)) is not None:
            self._batch(note.subject).calls.setdefault(note.context, _Call(note.client))

    def _admits(self, sender: str | None, rate: int) -> bool:
        """Count a trace note of a member, or of any client if `sender` is None. Return whether it is within `rate`."""
        now = self._clock.now_ms()
        if now // 1_000 != self._second:
            self._second = now // 1_000
            self._taken.clear()
        if self._taken[sender] < rate:
            self._taken[sender] += 1
            return True
        self._warn("too many calls are sampled")
        return False

    def _warn(self, reason: str) -> None:
        if (now := self._clock.now_ms()) >= self._warn_at_ms:
            self._warn_at_ms = now + WARNING_MS
            text = f"some traces lack the spans of members: {reason}"
            log_event(_LOGGER, logging.WARNING, self._replica.settings.name, "traces_dropped", text)

    def _batch(self, digest: bytes) -> _Batch:
        return self._batches.setdefault(digest, _Batch(self._clock.now_ms() + LIFETIME_MS))

    def _pass_on(self, ref: BatchRef, blob: bytes | memoryview) -> None:
        """Start tracking the sampled calls in a locally created batch.

        The calls' trace notes are sent to peers before the batch body.
        """
        settings, frames = self._replica.settings, list[bytes]()
        for data in _split_requests(blob):
            if (request := self._requests.get(sha256(data).digest())) is not None:
                for context, arrived_ns in request.calls.items():
                    # A client may resend a request or accumulate notes for it. Each note counts against our rate limit
                    # at the peers.
                    if not self._admits(settings.name, CLIENTS_RATE):
                        break
                    self._batch(ref.digest).calls[context] = _Call(request.client, arrived_ns)
                    frames.append(note_frame(encode_note(TraceNote(ref.digest, context, request.client))))
        for peer in settings.others if frames else ():
            self._transport.send(settings.membership.name(peer), PROPOSALS, frames)

    # -- the steps of a batch ---------------------------------------------------------------------

    def _on_stored(self, output: Append) -> None:
        ref, settings = output.ref, self._replica.settings
        if ref is None or not output.payload:
            return
        if self._requests and ref.origin == settings.own and not (ref.control or ref.reads):
            self._pass_on(ref, output.payload[1])
        if (batch := self._batches.get(ref.digest)) is not None and not batch.stored_ns:
            batch.stored_ns, batch.index = time_ns(), self._log.next_index - 1
            batch.attributes |= {
                "bftkit.member": settings.name,
                "bftkit.epoch": ref.epoch,
                "bftkit.engine": settings.spec.name,
                "bftkit.batch.commands": ref.count,
            }
            self._unsynced.append(batch)

    def _on_synced(self, index: int) -> None:
        """Record that the log is durable up to `index`.

        This method may be called from the thread that syncs the log.
        """
        while self._unsynced and self._unsynced[0].index <= index:
            self._unsynced.popleft().synced_ns = time_ns()

    def _on_ordered(self, output: Execute) -> None:
        for height, ref in enumerate(output.refs, output.first_height) if self._batches else ():
            if (batch := self._batches.get(ref.digest)) is not None:
                batch.ordered_ns, batch.height = time_ns(), height
                batch.attributes |= {"bftkit.position": output.position, "bftkit.height": height}
                self._executing.append(batch)

    def on_executed(self, height: int) -> None:
        """Record that all batches up to `height` were executed.

        This method is called before the replies for those batches are sent.
        """
        while self._executing and self._executing[0].height <= height:
            batch = self._executing.popleft()
            batch.executed_ns = time_ns()
            for call in batch.calls.values():
                self._unanswered.setdefault(call.client, set()).add(call)

    def _on_answered(self, effect: Respond) -> None:
        for call in self._unanswered.pop(effect.connection.public_key, ()):
            call.answered_ns = time_ns()

    # -- spans ------------------------------------------------------------------------------------

    async def run(self) -> None:
        """Record spans for finished calls until cancelled, then flush the spans of unfinished calls."""
        try:
            while True:
                # Replies for these batches are sent in the member's next turn, if this member sends them at all.
                executed = [digest for digest, batch in self._batches.items() if batch.executed_ns]
                await anyio.sleep(RECORD_S)
                now = self._clock.now_ms()
                self._requests = {key: each for key, each in self._requests.items() if each.expires_ms > now}
                expired = [digest for digest, batch in self._batches.items() if batch.expires_ms <= now]
                for digest in dict.fromkeys(executed + expired):
                    calls = self._batches[digest].calls
                    while calls:
                        self._record(self._batches[digest], *calls.popitem())
                        await anyio.lowlevel.checkpoint()
                    del self._batches[digest]
        finally:
            for batch in self._batches.values():
                for context, call in batch.calls.items():
                    self._record(batch, context, call)

    def _record(self, batch: _Batch, context: TraceContext, call: _Call) -> None:
        if call.client in self._unanswered:
            self._unanswered[call.client].discard(call)
            if not self._unanswered[call.client]:
                del self._unanswered[call.client]
        if not batch.stored_ns:  # a note arrived, but its batch never did
            return
        now_ns = time_ns()
        steps = [
            ("bftkit.wait", call.arrived_ns, batch.stored_ns),
            ("bftkit.sync", batch.stored_ns, batch.synced_ns),
            ("bftkit.order", batch.stored_ns, batch.ordered_ns),
            ("bftkit.execute", batch.ordered_ns, batch.executed_ns),
            ("bftkit.answer", call.answered_ns and batch.executed_ns, call.answered_ns),
        ]
        steps = [(name, start, end or now_ns) for name, start, end in steps if start]
        whole = "bftkit.member", steps[0][1], max(end for _, _, end in steps)
        problem = "" if batch.executed_ns else f"the batch was not {'executed' if batch.ordered_ns else 'ordered'} here"
        try:
            self._spans.record_member(context, [whole, *steps], batch.attributes, problem)
        except Exception as error:  # user-supplied SDK components must not stop the member
            self._warn(f"the SDK raised {error!r}")
