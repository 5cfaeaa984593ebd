"""Send each request to one replica, and fail over to another."""

from abc import ABC, abstractmethod
from collections.abc import Iterable
from typing import Generic, TypeVar

import msgspec

from bftkit.app.execution.requests import Busy
from bftkit.client.reply_quorum import has_reply_quorum, reply_digest
from bftkit.client.retry_policy import AvoidedReplicas, ReplicaSelector
from bftkit.core.quorum import Quorum
from bftkit.protocol.wire.trace_note import TraceContext


class RequestInFlight(msgspec.Struct, eq=False, kw_only=True):
    """A signed command run or read that is retransmitted unchanged until it has an outcome."""

    data: bytes = b""
    """The encoded, signed request, or empty until it is signed."""
    replies: dict[int, bytes] = {}
    """The digest of each replica's latest reply."""
    refusals: dict[int, Busy] = {}
    """Replicas that refused the request since it was last sent to them."""
    sent_to: set[int] = set()
    """Replicas that have the request and have not refused it."""
    open_sends: dict[int, int] = {}
    """Number of transmissions that were not refused, by replica.

    Each of them may still cause the request to be ordered.
    """
    tried: int = 0
    """A bit mask of the replicas that were sent the request since its last timeout."""
    retry_at: int = 0
    retry_ms: int = 0
    traces: tuple[TraceContext, ...] = ()
    """Trace contexts of the sampled calls, which accompany every transmission.

    All parts of a split command run inherit them.
    """


class Transmit(msgspec.Struct, frozen=True, gc=False):
    """An encoded request and the replicas to send it to."""

    data: bytes
    replicas: tuple[int, ...]
    traces: tuple[TraceContext, ...] = ()


R = TypeVar("R", bound=RequestInFlight)


class RequestSender(ABC, Generic[R]):
    """Base class for sessions and ordered reads, which send each request to one replica and fail over to another."""

    def __init__(self, quorum: Quorum, contact: int, avoided: AvoidedReplicas | None) -> None:
        self.quorum = quorum
        """The reply thresholds, which the client updates after a reconfiguration."""
        self.replicas: ReplicaSelector = ReplicaSelector(contact % quorum.members, avoided)

    @abstractmethod
    def _open_requests(self) -> Iterable[R]:
        """Return the signed requests that have no outcome yet."""

    def on_connected(self, replica: int, now: int) -> list[Transmit]:
        """Mark a replica as reachable and send it any requests that no replica holds."""
        self.replicas.reachable.add(replica)
        unsent = [each for each in self._open_requests() if not each.sent_to and replica not in each.refusals]
        return [send for request in unsent for send in self._reroute(request, (replica,), now)]

    def on_disconnected(self, replica: int, now: int) -> list[Transmit]:
        """Mark a replica as unreachable and reroute the requests that no other replica holds."""
        self.replicas.reachable.discard(replica)
        sends: list[Transmit] = []
        for request in self._open_requests():
            if not self.replicas.reachable:
                request.tried = 0  # after an outage, the first replica to return gets a full timeout
            if replica in request.sent_to:
                request.sent_to.discard(replica)
                if not request.sent_to:
                    sends += self._reroute(request, self._next_contact(request), now)
        return sends

    def on_availability(self, now: int) -> list[Transmit]:
        """Resend requests held only by unavailable replicas to an available replica."""
        moves = ((each, self.replicas.substitute(each.sent_to, each.refusals)) for each in self._open_requests())
        return [send for request, contact in moves if contact for send in self._reroute(request, contact, now)]

    def send_again(self, now: int) -> list[Transmit]:
        """Resend all pending requests to the replicas that hold them, to obtain fresh replies."""
        held = ((each, tuple(sorted(each.sent_to))) for each in self._open_requests() if each.sent_to)
        return [send for request, holders in held for send in self._send(request, holders, now)]

    def discard_replies(self, replica: int) -> None:
        """Discard a replica's replies because its index has been reassigned to another member."""
        for request in self._open_requests():
            request.replies.pop(replica, None)
            request.refusals.pop(replica, None)

    def _send(self, request: R, replicas: tuple[int, ...], now: int) -> list[Transmit]:
        """Send a request, and schedule its retransmission."""
        request.retry_at, request.tried = now + request.retry_ms, 0
        for replica in replicas:
            request.refusals.pop(replica, None)
            request.sent_to.add(replica)
            request.open_sends[replica] = request.open_sends.get(replica, 0) + 1
            request.tried |= 1 << replica
        return [Transmit(request.data, replicas, request.traces)] if replicas else []

    def _reroute(self, request: R, replicas: tuple[int, ...], now: int) -> list[Transmit]:
        """Send a request because a replica has refused it, or has changed its connection or availability.

        Each replica restarts the timeout only once. Byzantine replicas could otherwise pass the request back and forth,
        and it would never be broadcast.
        """
        retry_at, tried = request.retry_at, request.tried
        sends = self._send(request, replicas, now)
        request.tried |= tried
        if request.tried == tried:
            request.retry_at = retry_at
        return sends

    def _next_contact(self, request: R) -> tuple[int, ...]:
        """Choose the best replica that neither holds nor has refused the request, if there is one."""
        contact = self.replicas.first(lambda other: other not in request.refusals and other not in request.sent_to)
        return () if contact is None else (contact,)

    def _accepts(self, request: R, replica: int, payload: bytes | memoryview) -> bool:
        """Store a replica's latest reply and return whether enough replies match it."""
        request.replies[replica] = digest = reply_digest(payload)
        return has_reply_quorum(request.replies, digest, self.quorum)
