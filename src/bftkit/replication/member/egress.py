"""Messages to other members: sign them, encode them, and delay those that would slow the group down.

Every protocol survives late and lost messages, so no delay here concerns safety.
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
from bftkit.replication.member.accounts import Accounts
from bftkit.replication.member.codec import Encoded
from bftkit.replication.member.context import Environment, MemberContext
from bftkit.replication.member.effects import TransmitBody, TransmitFrame
from bftkit.replication.replica.batching.body_index import BodyIndex
from bftkit.replication.replica.message_cost import LONE_MESSAGE_US, data_length, processing_us
from bftkit.replication.replica.messages import PeerStatus
from bftkit.replication.replica.outputs import SendBody
from bftkit.replication.replica.reports import OversizedReport
from bftkit.replication.replica.rollback.incarnation import with_signed_mark
from bftkit.replication.replica.settings import ReplicaSettings

VOTE_DELAY_MS = 150
"""Delay of the votes of a member that catches up: longer than the others need for a quorum, shorter than the delay of
a retransmission."""

PORTION_BYTES = 524_288
"""Bytes of old batch bodies that are read and sent before the driver does other work."""

PORTION_PAUSE_MS = 5
"""Pause after such a portion."""

MOST_BODIES = 8_192
"""Bodies that wait for one member. Further requests are dropped: it repeats them."""


def is_vote(spec: EngineSpec, message: Any) -> bool:
    """Return whether a message is a signed one of the engine, and no proposal."""
    kind = type(message)
    return isinstance(message, SignedMessage) and kind not in spec.proposals and kind in get_args(spec.messages)


def with_signature(message: Any, settings: ReplicaSettings, sign: Callable[[bytes], bytes]) -> Any:
    """Return a message as it leaves: signed, if its type is. One that is only passed on keeps its signature."""
    if type(message) is PeerStatus:
        return with_signed_mark(message, settings.genesis.config, sign)
    if not isinstance(message, SignedMessage) or getattr(message, "signature", None):
        return message
    return replace(message, signature=sign(statement_bytes(settings.domain, message.statement())))


class Egress:
    """Turns the replica's messages into effects."""

    def __init__(self, context: MemberContext, world: Environment, bodies: BodyIndex, accounts: Accounts) -> None:
        self._context = context
        self._world = world
        self._bodies = bodies
        self._accounts = accounts
        self._delays_votes = False
        self._votes: deque[tuple[int, TransmitFrame]] = deque()
        """Delayed votes, each with the time at which it leaves."""
        self._old_bodies: dict[str, dict[bytes, SendBody]] = {}
        """For each member the waiting bodies by digest; the member whose turn it is comes first."""
        self._sent_bytes = 0
        """Bytes of old bodies since the last pause."""
        self.enter_epoch()

    def enter_epoch(self) -> None:
        """Sign and address messages as the epoch of the context says."""
        settings = self._context.settings
        self._signer = self._world.signer_in(settings)
        self._public_key = settings.membership.public_key(settings.own)
        self._names = tuple(replica.name for replica in settings.membership.replicas)

    def send(self, output: Send) -> None:
        """Send a message to one replica."""
        context, settings = self._context, self._context.settings
        message = with_signature(output.message, settings, self._sign)
        # Engines send themselves messages behind a barrier, to learn that a record is durable.
        if output.to == settings.own:
            context.inputs.append(Received(context.now, settings.own, message, settings.epoch, settings.epoch))
            return
        self.answer(self._names[output.to], message, int(message is not output.message))

    def broadcast(self, output: Broadcast) -> None:
        """Send a message to all replicas that need it, also to this one."""
        context, settings = self._context, self._context.settings
        message = with_signature(output.message, settings, self._sign)
        self._transmit(tuple(map(self._names.__getitem__, settings.audience(message))), message)
        if type(message) is not BatchBody:
            # With its epoch: another one may begin before it is handled.
            context.inputs.append(Received(context.now, settings.own, message, settings.epoch, settings.epoch))

    def answer(self, peer: str, message: Any, signatures: int = 0) -> None:
        """Send a message to one member, and charge it for the work, also for the signatures that were made for it."""
        encoded = self._transmit((peer,), message)
        # Also if the driver drops it because the peer does not read: most of the work was to encode it.
        if encoded is not None and self._context.settings.distrusts:
            size, data = sum(map(len, encoded.buffers)), data_length(message)
            self._accounts.charge(peer, LONE_MESSAGE_US + processing_us(size - data, signatures, data=data))

    def sign_batch(self, settings: ReplicaSettings, statement: bytes) -> bytes:
        """Sign a batch or a clock reading in the replica's epoch, which may be ahead of this one."""
        self._context.counters.signatures += 1
        return (self._signer if settings is self._context.settings else self._world.signer_in(settings))(statement)

    def _sign(self, statement: bytes) -> bytes:
        self._context.counters.signatures += 1
        signature = self._signer(statement)
        self._world.verifier.add(self._public_key, statement, signature)  # it comes back in certificates
        return signature

    def _transmit(self, peers: tuple[str, ...], message: Any) -> Encoded | None:
        """Queue a message; one that is too large for a frame is dropped and counted."""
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
        """Let votes leave late, or at once again.

        An engine that chooses leaders among the prompt voters then passes this member over, and still gets its votes if
        it needs them.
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
        """Send a stored body: at once if a vote may wait for it, else in portions that members take turns in."""
        peer, digest = self._names[output.to], output.ref.digest
        if not self._bodies.is_committed(digest):
            self._transmit_body(peer, output)
        elif peer not in self._old_bodies and self._may_send_old_body(peer):
            self._sent_bytes += output.ref.size
            self._transmit_body(peer, output)
        else:
            waiting = self._old_bodies.setdefault(peer, {})
            if len(waiting) < MOST_BODIES:
                waiting.setdefault(digest, output)
            self._context.call_later(PORTION_PAUSE_MS, self._send_portion)

    def _may_send_old_body(self, peer: str) -> bool:
        is_in_debt = self._context.settings.distrusts and self._accounts.is_in_debt(peer)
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
        self._accounts.charge(peer, LONE_MESSAGE_US + processing_us(0, data=output.ref.size))
        self._context.effects.append(TransmitBody(peer, output))
