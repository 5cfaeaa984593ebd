"""Sign, encode and pace outgoing peer messages.

Every protocol tolerates late and lost messages, so these delays do not affect safety.
"""

from collections import deque
from collections.abc import Callable
from typing import Any, get_args

from msgspec.structs import replace

from bftkit.core.batch import BatchBody
from bftkit.core.engine import EngineSpec
from bftkit.core.inputs import Received
from bftkit.core.outputs import Broadcast, Send
from bftkit.core.statement import SignedMessage, statement_bytes
from bftkit.errors import FrameTooLarge
from bftkit.replication.member.codec import Encoded
from bftkit.replication.member.context import Environment, MemberContext
from bftkit.replication.member.effects import TransmitBody, TransmitFrame
from bftkit.replication.member.rate_limiter import RateLimiter
from bftkit.replication.replica.batching.body_index import BodyIndex
from bftkit.replication.replica.message_cost import LONE_MESSAGE_US, data_length, processing_us
from bftkit.replication.replica.messages import PeerStatus
from bftkit.replication.replica.outputs import SendBody
from bftkit.replication.replica.reports import OversizedReport
from bftkit.replication.replica.rollback.incarnation import with_signed_mark
from bftkit.replication.replica.settings import ReplicaSettings

VOTE_DELAY_MS = 150
"""Delay before a lagging member sends its votes.

The delay is long enough for the other members to form a quorum, but shorter than the retransmission timeout.
"""

PORTION_BYTES = 524_288
"""Maximum number of bytes of committed batch bodies to send in one burst before yielding to other work."""

PORTION_PAUSE_MS = 5
"""Pause between bursts of committed batch bodies sent to lagging peers."""

MAX_QUEUED_BODIES = 8_192
"""Maximum number of batch bodies queued for one peer.

Additional requests are dropped, and the peer retries.
"""


def is_vote(spec: EngineSpec, message: Any) -> bool:
    """Return whether a message is a signed engine message other than a proposal."""
    kind = type(message)
    return isinstance(message, SignedMessage) and kind not in spec.proposals and kind in get_args(spec.messages)


def with_signature(message: Any, settings: ReplicaSettings, sign: Callable[[bytes], bytes]) -> Any:
    """Return the message, signed if its type requires it.

    A relayed message keeps its original signature.
    """
    if type(message) is PeerStatus:
        return with_signed_mark(message, settings.genesis.config, sign)
    if not isinstance(message, SignedMessage) or getattr(message, "signature", None):
        return message
    return replace(message, signature=sign(statement_bytes(settings.domain, message.statement())))


class Egress:
    """Converts the replica's outgoing messages into effects for the driver."""

    def __init__(
        self, context: MemberContext, world: Environment, bodies: BodyIndex, rate_limiter: RateLimiter
    ) -> None:
        self._context = context
        self._world = world
        self._bodies = bodies
        self._rate_limiter = rate_limiter
        self._delays_votes = False
        self._votes: deque[tuple[int, TransmitFrame]] = deque()
        """Delayed votes, each with its send time."""
        self._old_bodies: dict[str, dict[bytes, SendBody]] = {}
        """The queued bodies by peer and digest, with the peers in round-robin order."""
        self._sent_bytes = 0
        """Total size of the committed batch bodies sent in the current burst."""
        self.enter_epoch()

    def enter_epoch(self) -> None:
        """Switch to the signing key and the membership of the context's epoch."""
        settings = self._context.settings
        self._signer = self._world.signer_in(settings)
        self._public_key = settings.membership.public_key(settings.own)
        self._names = tuple(replica.name for replica in settings.membership.replicas)

    def send(self, output: Send) -> None:
        """Send a message to one replica."""
        context, settings = self._context, self._context.settings
        message = with_signature(output.message, settings, self._sign)
        # An engine sends itself a message after a `Persist` to learn when the record is durable.
        if output.to == settings.own:
            context.inputs.append(Received(context.now, settings.own, message, settings.epoch, settings.epoch))
            return
        self.answer(self._names[output.to], message, int(message is not output.message))

    def broadcast(self, output: Broadcast) -> None:
        """Send a message to all replicas that need it, including this replica."""
        context, settings = self._context, self._context.settings
        message = with_signature(output.message, settings, self._sign)
        self._transmit(tuple(map(self._names.__getitem__, settings.audience(message))), message)
        if type(message) is not BatchBody:
            # Tag the message with its epoch, because a new epoch may begin before it is handled.
            context.inputs.append(Received(context.now, settings.own, message, settings.epoch, settings.epoch))

    def answer(self, peer: str, message: Any, signatures: int = 0) -> None:
        """Send a message to one peer, and charge the encoding and signing work to that peer's rate limit."""
        encoded = self._transmit((peer,), message)
        # Charge even if the driver later drops the message: encoding was most of the work.
        if encoded is not None and self._context.settings.distrusts:
            size, data = sum(map(len, encoded.buffers)), data_length(message)
            self._rate_limiter.charge(peer, LONE_MESSAGE_US + processing_us(size - data, signatures, data=data))

    def sign_batch(self, settings: ReplicaSettings, statement: bytes) -> bytes:
        """Sign a batch or a clock reading in the replica's epoch, which may be ahead of the context's epoch."""
        self._context.counters.signatures += 1
        return (self._signer if settings is self._context.settings else self._world.signer_in(settings))(statement)

    def _sign(self, statement: bytes) -> bytes:
        self._context.counters.signatures += 1
        signature = self._signer(statement)
        self._world.verifier.add(self._public_key, statement, signature)  # it comes back in certificates
        return signature

    def _transmit(self, peers: tuple[str, ...], message: Any) -> Encoded | None:
        """Encode and queue a message, and return the encoded frame.

        If the message exceeds the frame size limit, emit a report and return None instead.
        """
        context = self._context
        try:
            encoded = context.codec.encode(message)
        except FrameTooLarge as error:
            context.counters.oversized += 1
            context.effects.append(OversizedReport(f"{type(message).__name__}: {error}"))
            return None
        if self._delays_votes and is_vote(context.settings.spec, message):
            self._votes.append((context.now + VOTE_DELAY_MS, TransmitFrame(peers, encoded, message)))
            context.call_later(VOTE_DELAY_MS, self._send_votes)
        else:
            context.effects.append(TransmitFrame(peers, encoded, message))
        return encoded

    # -- votes of a member that catches up --------------------------------------------------------

    def delay_votes(self, *, is_wanted: bool) -> None:
        """Start or stop delaying this member's votes.

        An engine that picks its leaders among prompt voters then skips this member, but can still use its votes.
        """
        self._delays_votes = is_wanted
        if self._votes:
            self._send_votes()

    def _send_votes(self) -> None:
        context, votes = self._context, self._votes
        while votes and (not self._delays_votes or votes[0][0] <= context.now):
            context.effects.append(votes.popleft()[1])
        if votes:
            context.call_later(votes[0][0] - context.now, self._send_votes)

    # -- bodies that others fetch -----------------------------------------------------------------

    def send_body(self, output: SendBody) -> None:
        """Send a stored batch body to a peer.

        An undecided body is sent immediately because a vote may depend on it. Committed bodies are paced, and the peers
        are served round robin.
        """
        peer, digest = self._names[output.to], output.ref.digest
        if not self._bodies.is_committed(digest):
            self._transmit_body(peer, output)
        elif peer not in self._old_bodies and self._may_send_old_body(peer):
            self._sent_bytes += output.ref.size
            self._transmit_body(peer, output)
        else:
            waiting = self._old_bodies.setdefault(peer, {})
            if len(waiting) < MAX_QUEUED_BODIES:
                waiting.setdefault(digest, output)
            self._context.call_later(PORTION_PAUSE_MS, self._send_portion)

    def _may_send_old_body(self, peer: str) -> bool:
        is_in_debt = self._context.settings.distrusts and self._rate_limiter.is_in_debt(peer)
        return self._sent_bytes < PORTION_BYTES and not is_in_debt

    def _send_portion(self) -> None:
        self._sent_bytes = 0
        while (peer := next(filter(self._may_send_old_body, self._old_bodies), None)) is not None:
            waiting = self._old_bodies.pop(peer)
            output = waiting.pop(next(iter(waiting)))
            if waiting:
                self._old_bodies[peer] = waiting
            self._sent_bytes += output.ref.size
            self._transmit_body(peer, output)
        if self._old_bodies:
            self._context.call_later(PORTION_PAUSE_MS, self._send_portion)

    def _transmit_body(self, peer: str, output: SendBody) -> None:
        self._rate_limiter.charge(peer, LONE_MESSAGE_US + processing_us(0, data=output.ref.size))
        self._context.effects.append(TransmitBody(peer, output))
