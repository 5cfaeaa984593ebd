"""The client side of reads that are ordered through the log.

`OrderedReads` is the protocol, sans-I/O; `ClientReads` lets tasks wait for its outcomes. A read needs no session. It
is signed once, sent to one replica, and retransmitted to all of them; a replica runs it once.
"""

from collections.abc import Callable, Iterable, Sequence

import anyio
import msgspec

from bftkit.app.execution.requests import Busy, ReadReply, ReadRequest, Reason, read_statement, sign_revocation
from bftkit.client.replies import read_error, value_of
from bftkit.client.reply_quorum import DISPUTED, has_refusal_quorum, is_disputed
from bftkit.client.retry_policy import AvoidedReplicas, pause_after_refusals_ms
from bftkit.client.sender import RequestInFlight, RequestSender, Transmit
from bftkit.core.authority import Grant
from bftkit.core.ids import canonical
from bftkit.core.quorum import Quorum
from bftkit.core.statement import PrivateKey
from bftkit.errors import NotReady
from bftkit.host.clock import SystemClock

RETRY_MS = 500
"""Initial delay before an unanswered read is resent to all replicas, in milliseconds.

The delay doubles with each retry.
"""

CONTACT_MS = 2_000
"""Maximum delay before the first retransmission, even if the query is slow."""

LONGEST_RETRY_MS = 4_000
"""Maximum delay between retransmissions of a read."""


class QueryResult(msgspec.Struct, frozen=True):
    """A query's answer and the height at which it was computed."""

    answer: bytes
    """The bytes that the state machine returned."""
    height: int | None
    """The executed height that the answer reflects, or None for a stale read, whose height is unknown.

    If members gave the answer at different heights, this may be any height in between.
    """
    ordered: bool = False
    """Whether the read was ordered through the log."""


class OrderedRead(RequestInFlight, eq=False):
    """An ordered read that is awaiting its outcome."""

    nonce: bytes
    done: Callable[[], None]
    """A callback that is invoked once, when the read finishes."""
    outcome: ReadReply | Busy | None = None
    """The reply or refusal on which enough replicas agree, or None if the read must be restarted."""
    refusal: str = ""
    """The reason for the latest refusal."""
    heights: dict[int, int] = msgspec.field(default_factory=dict)
    """The height that each replica reported in its reply."""
    declined: set[int] = msgspec.field(default_factory=set)
    """The replicas that replied with a problem, which may depend on their speed."""

    def has_conflicting_answers(self, quorum: Quorum) -> bool:
        """Return whether correct replicas have computed different answers at the same height."""
        answers = {replica: each for replica, each in self.replies.items() if replica not in self.declined}
        return len(set(self.heights.values())) == 1 and is_disputed(answers, quorum)


class OrderedReads(RequestSender[OrderedRead]):
    """A client's pending ordered reads.

    This class performs no I/O. Its methods take the time in milliseconds and return messages to send.
    """

    def __init__(
        self,
        key: PrivateKey,
        domain: bytes,
        quorum: Quorum,
        *,
        contact: int = 0,
        avoided: AvoidedReplicas | None = None,
    ) -> None:
        # Reads have their own rule for switching away from a silent replica; see `on_tick`.
        super().__init__(quorum, contact, avoided and AvoidedReplicas(unavailable=avoided.unavailable))
        self._key = key
        self._domain = domain
        self._open: dict[bytes, OrderedRead] = {}

    @property
    def pending(self) -> bool:
        """Whether any reads are pending, so that `on_tick` must be called."""
        return bool(self._open)

    def start(
        self, nonce: bytes, request: bytes | None, done: Callable[[], None], now: int, took_ms: int = 0
    ) -> tuple[OrderedRead, list[Transmit]]:
        """Sign a read and return it together with the messages to send.

        `nonce` must be fresh. `took_ms` is the duration of the previous attempt at this query.
        """
        public_key = self._key.public_key
        signature = self._key.sign(read_statement(self._domain, public_key, nonce, request))
        data = canonical(ReadRequest(public_key, nonce, request, signature))
        read = OrderedRead(nonce, done, data=data, retry_ms=RETRY_MS + 2 * took_ms)
        self._open[nonce] = read
        sends = self._send(read, self._next_contact(read), now)
        # The previous attempt may have waited through an outage, which is no reason to wait longer for one replica.
        read.retry_at = min(read.retry_at, now + CONTACT_MS)
        return read, sends

    def start_revocation(
        self, nonce: bytes, grant: Grant, issuer: PrivateKey, done: Callable[[], None], now: int
    ) -> tuple[OrderedRead, list[Transmit]]:
        """Sign a revocation, which is idempotent and is therefore sent and answered like a read."""
        data = canonical(sign_revocation(self._domain, self._key, nonce, grant, issuer))
        request = self._open[nonce] = OrderedRead(nonce, done, data=data, retry_ms=RETRY_MS)
        return request, self._send(request, self._next_contact(request), now)

    def drop(self, read: OrderedRead) -> None:
        """Stop retransmitting a read that is answered or no longer awaited."""
        self._open.pop(read.nonce, None)

    def close(self) -> None:
        """Abort all pending reads without an outcome."""
        for read in list(self._open.values()):
            self._conclude(read, None)

    # -- sending ----------------------------------------------------------------------------------

    def _open_requests(self) -> Iterable[OrderedRead]:
        return self._open.values()

    def on_tick(self, now: int) -> list[Transmit]:
        """Retransmit overdue reads to all replicas.

        Call this method every few milliseconds.
        """
        due = [read for read in self._open.values() if read.retry_at <= now and self.replicas.reachable]
        if due:
            # The contact may be faulty and drop reads, so the next ones start at another replica.
            self.replicas.preferred = (self.replicas.preferred + 1) % self.quorum.members
        sends: list[Transmit] = []
        for read in due:
            # A replica that missed the read's first position runs it at a later one. Each replica then keeps resending
            # its own reply, so the read needs a new nonce. With fewer than a quorum of replies, the differing height
            # could come from a Byzantine replica.
            # The same applies if only some replicas have interrupted the query.
            if len(read.heights) >= self.quorum.quorum and (read.declined or len(set(read.heights.values())) > 1):
                self._conclude(read, None)
                continue
            read.refusals.clear()
            read.retry_ms = max(read.retry_ms, min(2 * read.retry_ms, LONGEST_RETRY_MS))
            sends += self._send(read, tuple(sorted(self.replicas.reachable)), now)
        return sends

    # -- replies ----------------------------------------------------------------------------------

    def on_reply(self, replica: int, reply: ReadReply, payload: bytes | memoryview) -> None:
        """Handle a replica's reply.

        Replies are compared by their encoded `payload`.
        """
        read = self._open.get(reply.nonce)
        if read is not None:
            read.heights[replica] = reply.height
            if reply.problem is not None:
                read.declined.add(replica)
            if self._accepts(read, replica, payload):
                self._conclude(read, reply)

    def on_busy(self, replica: int, busy: Busy, now: int) -> list[Transmit]:
        """Handle a refusal by sending the read to another replica or scheduling a retry."""
        read = self._open.get(busy.nonce)
        if read is None or replica not in read.sent_to:
            return []
        read.refusals[replica], read.refusal = busy, busy.reason.text
        read.sent_to.discard(replica)
        if not busy.retry_after_ms and has_refusal_quorum(read.refusals, self.quorum):
            self._conclude(read, busy)
            return []
        # Another replica still has the read and may answer it.
        if read.sent_to:
            return []
        contact = self._next_contact(read)
        sends = self._reroute(read, contact, now)
        if not contact:
            read.retry_at = now + pause_after_refusals_ms(read.refusals.values(), self.quorum, LONGEST_RETRY_MS)
        return sends

    def _conclude(self, read: OrderedRead, outcome: ReadReply | Busy | None) -> None:
        self.drop(read)
        read.outcome = outcome
        read.done()


class ClientReads:
    """The asynchronous interface through which tasks await ordered reads."""

    def __init__(
        self, ordered: OrderedReads, send: Callable[[Sequence[Transmit]], None], new_nonce: Callable[[], bytes]
    ) -> None:
        self.ordered = ordered
        """The protocol state, to which the client forwards connection events, replies and ticks."""
        self._send = send
        self._new_nonce = new_nonce
        self._clock = SystemClock()
        self._closed = ""

    def close(self, reason: str) -> None:
        """Raise `NotReady` in every task that is waiting for a read."""
        self._closed = reason
        self.ordered.close()

    async def read(self, request: bytes | None, timeout: float, took_s: float = 0) -> QueryResult:
        """Order a read and return its result within `timeout` seconds.

        See `Client.query` for errors.

        `took_s` is the duration of the previous attempt at this query.
        """

        def start(nonce: bytes, done: Callable[[], None]) -> tuple[OrderedRead, list[Transmit]]:
            return self.ordered.start(nonce, request, done, self._clock.now_ms(), int(1000 * took_s))

        return await self._order("query", start, timeout)

    async def revoke(self, grant: Grant, issuer: PrivateKey, timeout: float) -> None:
        """Revoke a grant with the key that issued it, within `timeout` seconds.

        Raises:
            Rejected: The group refuses the revocation.
            NotReady: The group did not confirm the revocation in time.
        """

        def start(nonce: bytes, done: Callable[[], None]) -> tuple[OrderedRead, list[Transmit]]:
            return self.ordered.start_revocation(nonce, grant, issuer, done, self._clock.now_ms())

        await self._order("revocation", start, timeout)

    async def _order(
        self,
        what: str,
        start: Callable[[bytes, Callable[[], None]], tuple[OrderedRead, list[Transmit]]],
        timeout: float,
    ) -> QueryResult:
        reason = f"{what} timed out: too few replicas answered"
        with anyio.move_on_after(timeout):
            while not self._closed:
                concluded = anyio.Event()
                # Each attempt needs a fresh nonce, or replicas would treat it as a duplicate.
                read, sends = start(self._new_nonce(), concluded.set)
                try:
                    self._send(sends)
                    await concluded.wait()
                finally:
                    # A read that timed out or was cancelled must not be retransmitted.
                    self.ordered.drop(read)
                    if read.refusal:
                        reason = f"{what} timed out: {read.refusal}"
                    if read.has_conflicting_answers(self.ordered.quorum):
                        reason = DISPUTED
                match read.outcome:
                    case ReadReply(nonce=_, height=height, answer=answer, problem=None):
                        return QueryResult(value_of(answer), height, ordered=True)
                    # The answers of one batch share a size limit: a read that exceeded it is ordered once more.
                    case ReadReply(problem=Reason() as problem) if not problem.is_temporary:
                        raise read_error(problem)
                    case Busy(reason=refusal):
                        raise refusal.error()
        raise NotReady(self._closed or reason)
