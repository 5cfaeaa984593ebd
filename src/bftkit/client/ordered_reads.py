"""Reads through the log, on the client's side.

`OrderedReads` is the protocol, sans-I/O; `ClientReads` lets tasks wait for its outcomes. A read needs no session, as
executing it twice does no harm. It is signed once, sent to one replica, and retransmitted to all of them.
"""

import secrets
from collections.abc import Callable, Sequence

import anyio
import msgspec

from bftkit.client.replies import value_of
from bftkit.client.reply_quorum import DISPUTED, has_refusal_quorum, has_reply_quorum, is_disputed, reply_digest
from bftkit.client.retry_policy import AvoidedReplicas, pause_after_refusals_ms
from bftkit.client.session import Transmit
from bftkit.clock import SystemClock
from bftkit.core.ids import canonical
from bftkit.core.quorum import Quorum
from bftkit.errors import NotReady, Rejected
from bftkit.execution.ordered_queries import CROWDED
from bftkit.execution.requests import Busy, ReadReply, ReadRequest, read_statement
from bftkit.execution.sessions import NONCE_BYTES
from bftkit.wire.auth import SigningKey

RETRY_MS = 500
"""Delay before a read without a reply is sent to all replicas; doubled each time."""

LONGEST_RETRY_MS = 4_000
"""Upper bound of that delay."""


class QueryResult(msgspec.Struct, frozen=True):
    """The answer to a read, and the state that it reflects."""

    answer: bytes
    """The bytes that the state machine returned."""
    height: int | None
    """Height up to which the log was executed before; None for a stale read, whose state may be of any height."""
    ordered: bool = False
    """Whether the read went through the log, in the batch of that height."""


class OrderedRead(msgspec.Struct, eq=False):
    """One read that waits for its outcome."""

    nonce: bytes
    data: bytes
    """The encoded, signed request."""
    done: Callable[[], None]
    """Called once, when `outcome` is set or the client closes."""
    outcome: ReadReply | Busy | None = None
    """The reply that enough replicas sent, or their refusal."""
    replies: dict[int, bytes] = {}
    """Digest of the newest reply of each replica."""
    refusals: dict[int, Busy] = {}
    """Replicas that refused the read since it was last sent to them."""
    refusal: str = ""
    """Reason of the latest refusal."""
    sent_to: set[int] = set()
    """Replicas that have the read and have not refused it."""
    retry_at: int = 0
    retry_ms: int = RETRY_MS


class OrderedReads:
    """The open reads of one client, sans-I/O; methods take milliseconds and return what to send."""

    def __init__(
        self,
        key: SigningKey,
        domain: bytes,
        quorum: Quorum,
        *,
        contact: int = 0,
        avoided: AvoidedReplicas | None = None,
    ) -> None:
        self._key = key
        self._domain = domain
        self.quorum = quorum
        """The thresholds for replies; the client replaces them when the group changes."""
        self._contact = contact % quorum.members
        self._unavailable = (avoided or AvoidedReplicas()).unavailable
        self._connected: set[int] = set()
        self._open: dict[bytes, OrderedRead] = {}

    @property
    def pending(self) -> bool:
        """Return whether `on_tick` has anything to do."""
        return bool(self._open)

    def start(
        self, nonce: bytes, request: bytes | None, done: Callable[[], None], now: int
    ) -> tuple[OrderedRead, list[Transmit]]:
        """Sign a read and return it with what to send; the nonce must be a new one."""
        public_key = self._key.public_key
        signature = self._key.sign(read_statement(self._domain, public_key, nonce, request))
        read = OrderedRead(nonce, canonical(ReadRequest(public_key, nonce, request, signature)), done)
        self._open[nonce] = read
        return read, self._send(read, self._next_contact(read), now)

    def drop(self, read: OrderedRead) -> None:
        """Stop retransmitting a read that is answered or no longer awaited."""
        self._open.pop(read.nonce, None)

    def close(self) -> None:
        """End all open reads without an outcome."""
        for read in list(self._open.values()):
            self._conclude(read, None)

    # -- sending ----------------------------------------------------------------------------------

    def _send(self, read: OrderedRead, replicas: tuple[int, ...], now: int) -> list[Transmit]:
        read.retry_at = now + read.retry_ms
        for replica in replicas:
            read.refusals.pop(replica, None)
            read.sent_to.add(replica)
        return [Transmit(read.data, replicas)] if replicas else []

    def _next_contact(self, read: OrderedRead) -> tuple[int, ...]:
        """Return the next reachable replica that neither has the read nor refused it; empty where there is none."""
        members = self.quorum.members
        in_turn = ((self._contact + step) % members for step in range(members))
        for replica in sorted(in_turn, key=self._unavailable.__contains__):
            if replica in self._connected and replica not in read.refusals and replica not in read.sent_to:
                return (replica,)
        return ()

    def on_connected(self, replica: int, now: int) -> list[Transmit]:
        """Record that a replica is reachable, and send it the reads that no replica has."""
        self._connected.add(replica)
        unsent = [read for read in self._open.values() if not read.sent_to and replica not in read.refusals]
        return [send for read in unsent for send in self._send(read, (replica,), now)]

    def on_disconnected(self, replica: int, now: int) -> list[Transmit]:
        """Record that a replica is unreachable, and send the reads that only it had to another one."""
        self._connected.discard(replica)
        sends: list[Transmit] = []
        for read in self._open.values():
            if replica in read.sent_to:
                read.sent_to.discard(replica)
                if not read.sent_to:
                    sends += self._send(read, self._next_contact(read), now)
        return sends

    def on_availability(self, now: int) -> list[Transmit]:
        """Send the reads that only unavailable replicas have to an available one too."""
        sends: list[Transmit] = []
        for read in self._open.values():
            contact = self._next_contact(read) if read.sent_to and read.sent_to <= self._unavailable else ()
            if not self._unavailable.issuperset(contact):
                sends += self._send(read, contact, now)
        return sends

    def discard_replies(self, replica: int) -> None:
        """Discard all replies of a replica: another member has its index now."""
        for read in self._open.values():
            read.replies.pop(replica, None)
            read.refusals.pop(replica, None)

    def on_tick(self, now: int) -> list[Transmit]:
        """Retransmit overdue reads to all replicas; call it every few milliseconds."""
        due = [read for read in self._open.values() if read.retry_at <= now and self._connected]
        if due:
            # The contact may be faulty and drop reads, so the next ones start at another replica.
            self._contact = (self._contact + 1) % self.quorum.members
        sends: list[Transmit] = []
        for read in due:
            read.refusals.clear()
            read.retry_ms = min(2 * read.retry_ms, LONGEST_RETRY_MS)
            sends += self._send(read, tuple(sorted(self._connected)), now)
        return sends

    # -- replies ----------------------------------------------------------------------------------

    def on_reply(self, replica: int, reply: ReadReply, payload: bytes | memoryview) -> None:
        """Handle one replica's reply; `payload` is its encoding, which is compared."""
        read = self._open.get(reply.nonce)
        if read is None:
            return
        # A read that was sent to several replicas may be executed at several heights, and each replica replies for
        # every one of them. Only its newest reply counts.
        read.replies[replica] = digest = reply_digest(payload)
        if has_reply_quorum(read.replies, digest, self.quorum):
            self._conclude(read, reply)

    def on_busy(self, replica: int, busy: Busy, now: int) -> list[Transmit]:
        """Handle a replica's refusal: send the read to another replica, or retry after a pause."""
        read = self._open.get(busy.nonce)
        if read is None:
            return []
        read.refusals[replica], read.refusal = busy, busy.reason
        read.sent_to.discard(replica)
        if not busy.retry_after_ms and has_refusal_quorum(read.refusals, self.quorum):
            self._conclude(read, busy)
            return []
        # Another replica still has the read and may answer it.
        if read.sent_to:
            return []
        contact = self._next_contact(read)
        sends = self._send(read, contact, now)
        if not contact:
            read.retry_at = now + pause_after_refusals_ms(read.refusals.values(), self.quorum, LONGEST_RETRY_MS)
        return sends

    def _conclude(self, read: OrderedRead, outcome: ReadReply | Busy | None) -> None:
        self.drop(read)
        read.outcome = outcome
        read.done()


class ClientReads:
    """Lets the tasks of a client wait for ordered reads."""

    def __init__(self, ordered: OrderedReads, send: Callable[[Sequence[Transmit]], None]) -> None:
        self.ordered = ordered
        """The open reads; the client passes it connections, replies and ticks."""
        self._send = send
        self._clock = SystemClock()
        self._closed = False

    def close(self) -> None:
        """Raise `NotReady` in every task that waits for a read."""
        self._closed = True
        self.ordered.close()

    async def read(self, request: bytes | None, timeout: float) -> QueryResult:
        """Order a read and return its result, within `timeout` seconds; raises as `Client.query`."""
        reason = "no answer in time: no replica answers"
        with anyio.move_on_after(timeout):
            while not self._closed:
                concluded = anyio.Event()
                # Each attempt needs a new nonce. With the old one, replicas would take it for the read that they have
                # executed.
                nonce = secrets.token_bytes(NONCE_BYTES)
                read, sends = self.ordered.start(nonce, request, concluded.set, self._clock.now_ms())
                try:
                    self._send(sends)
                    await concluded.wait()
                finally:
                    # A read that timed out or was cancelled must not be retransmitted.
                    self.ordered.drop(read)
                    if read.refusal:
                        reason = f"no answer in time: {read.refusal}"
                    if is_disputed(read.replies, self.ordered.quorum):
                        reason = DISPUTED
                match read.outcome:
                    case ReadReply(nonce=_, height=height, answer=answer, problem=""):
                        return QueryResult(value_of(answer), height, ordered=True)
                    # The answers of one batch share a size limit: a read that exceeded it is ordered once more.
                    case ReadReply(problem=problem) if problem != CROWDED:
                        raise Rejected(problem)
                    case Busy(reason=refusal):
                        raise Rejected(refusal)
        raise NotReady("the client was closed" if self._closed else reason)
