"""The way from the frames of other members to inputs of the replica.

1. The frames of one read wait in their peer's inbox, and the peer is not read while some are left after a turn.
2. Peers take turns with portions of their frames, as far as the rate limiter lets them.
3. If many frames wait and the member has worker processes, lanes verify their signatures first.
4. A frame is decoded, checked and verified; a redundant vote is dropped before that costs a signature. A batch may have
   to wait: see `bftkit.member.limits.batch_limiter`.
5. The replica handles the message, and the sender is charged for the work.
"""

from collections.abc import Callable, Iterator, Sequence
from contextlib import suppress
from typing import Any

import msgspec

from bftkit.core.batch import BatchBody, decode_header
from bftkit.core.ids import ReplicaIndex
from bftkit.core.inputs import Received, SuspectLeader
from bftkit.core.membership import Membership
from bftkit.errors import WireError
from bftkit.execution.executor import Executor
from bftkit.member.codec import PRIORITIES, Opened
from bftkit.member.context import MemberContext, Verifier
from bftkit.member.effects import PausePeer, PeerFrame
from bftkit.member.lanes import Item, Lanes, Ticket
from bftkit.member.limits.allowance import PAUSE_MS
from bftkit.member.limits.rate_limiter import RateLimiter
from bftkit.member.next_epoch_buffer import NextEpochBuffer
from bftkit.replica.inputs import PauseBatches
from bftkit.replica.message_cost import LONE_MESSAGE_US, SHORT_BYTES, data_length, listed_us, processing_us
from bftkit.replica.message_validation import REDUNDANT, validate_requests
from bftkit.replica.messages import Commits, FetchBodies, SnapshotChunk
from bftkit.replica.replica import Replica
from bftkit.wire.envelope import decode_body, decode_envelope
from bftkit.wire.framing import Frame, FrameType
from bftkit.wire.priority_channel import PROPOSALS

TRUSTED_PORTION = 256
"""Frames of a peer that pass together in an epoch without limits."""

PORTIONS_PER_TURN = 4
"""Most portions of one peer in a turn. One read may bring hundreds of requests that take a millisecond each."""

LONG_BODY_BYTES = 1_024
"""A shorter batch holds too few signatures to be worth an exchange with a lane."""


class _Inbox:
    """The frames of one peer that wait."""

    __slots__ = ("frames", "is_in_debt", "is_paused", "pauses", "ticket", "verifying")

    def __init__(self) -> None:
        self.frames: list[Frame] = []
        self.is_paused = False
        """Whether the driver does not read from the peer."""
        self.is_in_debt = False
        self.pauses = 0
        """How often these frames have waited for that debt."""
        self.verifying: list[Frame] = []
        """The portion that lanes verify, until `ticket` has nothing left."""
        self.ticket: Ticket | None = None


class Ingress:
    """Opens the frames of all other members."""

    def __init__(
        self,
        context: MemberContext,
        replica: Replica,
        executor: Executor,
        verifier: Verifier,
        limits: RateLimiter,
        lanes: Lanes | None,
        deliver: Callable[[Received], None],
    ) -> None:
        """`deliver` has the replica handle a message at once, so that the next vote may turn out to be redundant."""
        self._context = context
        self._replica = replica
        self._executor = executor
        self._verifier = verifier
        self._limits = limits
        self._lanes = lanes
        self._deliver = deliver
        self.waiting: dict[str, _Inbox] = {}
        """The peers that have frames here."""
        self.last_rejection: str = ""
        """Sender and reason of the newest invalid message."""
        self._proved = 0
        """Last position of the decisions that were passed on; the replica may have dropped them."""
        self._early: NextEpochBuffer[Frame] = NextEpochBuffer()

    @property
    def depth(self) -> int:
        """Return the number of frames that wait."""
        return sum(len(inbox.frames) + len(inbox.verifying) for inbox in self.waiting.values())

    @property
    def is_ready(self) -> bool:
        """Return whether some frames wait only for the next turn."""
        return any(not (one.is_in_debt or (one.ticket and one.ticket.left)) for one in self.waiting.values())

    def receive(self, peer: str, frames: Sequence[Frame]) -> None:
        """Queue frames for the next turn."""
        inbox = self.waiting.get(peer)
        if inbox is None:
            inbox = self.waiting[peer] = _Inbox()
        inbox.frames += frames

    def drop(self, peer: str, *, only_in_debt: bool = False) -> None:
        """Drop the frames of a connection that has ended: they must not keep the next one from being read.

        Until that one begins, pass `only_in_debt`: the last frames of a correct peer may hold the end of an epoch.
        """
        if peer in self.waiting and (self.waiting[peer].is_in_debt or not only_in_debt):
            del self.waiting[peer]

    def enter_epoch(self, before: Membership) -> None:
        """Queue the frames that came too early for the new epoch."""
        self._proved = 0
        for sender, frame in self._early.release():
            self.receive(before.name(sender), (frame,))  # by name: the sender may have another index now

    # -- turns of the peers -----------------------------------------------------------------------

    def take(self) -> None:
        """Pass a bounded part of the waiting frames to the replica; pause the peers that have more."""
        waiting, lanes = self.waiting, self._lanes
        if lanes is not None and self.depth < lanes.fewest and not self._has_long_body():
            lanes = None
        for _ in range(PORTIONS_PER_TURN):
            for peer, inbox in tuple(waiting.items()):
                self._take_portion(peer, inbox, lanes)
            if not waiting:
                return
        for peer, inbox in waiting.items():
            if not inbox.is_paused:
                inbox.is_paused = True
                self._context.effects.append(PausePeer(peer, True))

    def _take_portion(self, peer: str, inbox: _Inbox, lanes: Lanes | None) -> None:
        if inbox.is_in_debt:
            return
        if inbox.ticket is None and inbox.frames:
            count = self._limits.portion(peer, inbox.frames) if self._limits.applies else TRUSTED_PORTION
            if not count:
                inbox.is_in_debt = True
                self._context.call_later(PAUSE_MS, self._end_pauses)
                return
            inbox.verifying, inbox.frames = inbox.frames[:count], inbox.frames[count:]
            # Only the members of a Byzantine epoch sign much.
            if lanes is not None and self._limits.applies:
                inbox.ticket = lanes.submit(self._items(peer, inbox.verifying))
        if inbox.ticket is not None and inbox.ticket.left:
            return
        portion, inbox.verifying, inbox.ticket = inbox.verifying, [], None
        for frame in portion:
            self._take_frame(peer, frame)
        if not inbox.frames:
            del self.waiting[peer]
            if inbox.is_paused:
                self._context.effects.append(PausePeer(peer, False))

    def _end_pauses(self) -> None:
        for peer, inbox in self.waiting.items():
            if inbox.is_in_debt:
                inbox.is_in_debt, inbox.pauses, before = False, inbox.pauses + 1, len(inbox.frames)
                inbox.frames = self._limits.after_pause(peer, inbox.frames, inbox.pauses)
                self._context.counters.unheard += before - len(inbox.frames)

    # -- one frame --------------------------------------------------------------------------------

    def _take_frame(self, peer: str, frame: Frame) -> None:
        context, counters = self._context, self._context.counters
        counters.received += 1
        # Look up the index here and not earlier: a new epoch may have begun while the frame waited.
        sender = context.settings.membership.index(peer)
        if sender is None:
            return
        verified, misses = counters.verified, self._verifier.misses
        try:
            opened = context.codec.open(sender, frame, self._verify, self._replica.is_redundant)
        except WireError as error:
            event = None
            self._reject(peer, error)
        else:
            if opened is not None and opened.message is not None and opened.message is not REDUNDANT:
                event = Received(context.now, sender, opened.message, opened.epoch, context.settings.epoch)
            else:
                event = self._without_message(sender, frame, opened)
        message = None if event is None else event.message
        if self._limits.applies:
            new = self._verifier.misses - misses
            self._charge(peer, frame, message, new, counters.verified - verified - new)
        if type(message) is BatchBody:
            if not self._limits.applies or self._limits.batches.admit(peer, message):
                self._take_batch(peer, sender, message)
        elif event is not None:
            self._deliver(event)

    def _without_message(self, sender: ReplicaIndex, frame: Frame, opened: Opened | None) -> Received | None:
        """Count a frame that is redundant or of another epoch; one of a later epoch is kept until that begins."""
        context, epoch = self._context, self._context.settings.epoch
        if opened is not None and opened.message is REDUNDANT:
            context.counters.surplus += 1
            return None
        context.counters.foreign += 1
        if opened is None or opened.epoch == epoch:
            return None
        if opened.epoch is None or opened.epoch > epoch:
            self._early.hold(sender, frame, len(frame.payload))
        # The epoch alone is of use: the replica sends its transitions to a peer that lags, and asks one that is ahead.
        return None if opened.epoch is None else Received(context.now, sender, None, opened.epoch, epoch)

    def _take_batch(self, peer: str, sender: ReplicaIndex, body: BatchBody) -> None:
        """Verify the requests in a batch, and pass it on unless it is dropped."""
        settings, bodies, is_signed = self._context.settings, self._replica.bodies, self._executor.is_signed
        try:
            checked = validate_requests(settings, self._verify, sender, body, bodies=bodies, is_signed=is_signed)
        except WireError as error:
            self._reject(peer, error)
            return
        if checked is not None:
            self._deliver(Received(self._context.now, sender, checked, None, settings.epoch))

    def _verify(self, public_key: bytes, statement: bytes, signature: bytes) -> bool:
        self._context.counters.verified += 1
        return self._verifier.verify(public_key, statement, signature)

    def _reject(self, peer: str, error: WireError) -> None:
        self._context.counters.rejected += 1
        self.last_rejection = f"{peer}: {error}"

    # -- what members pay -------------------------------------------------------------------------

    def _charge(self, peer: str, frame: Frame, message: Any, new: int, known: int) -> None:
        """Charge for a frame with so many new and known signatures, also if it was invalid or redundant."""
        batches, kind = self._limits.batches, type(message)
        discount: int | None = None
        if kind is BatchBody:
            discount = batches.transfer_discount(peer, message.ref)
        elif kind is SnapshotChunk and self._replica.state_transfer.download is not None:
            discount = 1
        elif kind is FetchBodies:
            batches.on_fetch(peer, message)
        elif kind is Commits:
            # A member that helps this one to catch up sends hundreds of new signatures.
            part = self._useless_part(message)
            new, known = round(new * part), round(known * part)
        # Raw data of no use costs as much as fields, so that a flood of it gets less than a member that catches up.
        data = 0 if discount is None else data_length(message)
        us = processing_us(len(frame.payload) - data, new, known, data=data // (discount or 1))
        if frame.type is FrameType.CONTROL:  # the rate limiter passes each request alone
            us += LONE_MESSAGE_US + listed_us(message)
        self._limits.charge(peer, us, frame.type is not FrameType.BODY and len(frame.payload) <= SHORT_BYTES)

    def _useless_part(self, message: Commits) -> float:
        """Return the part of some decisions that does not continue those known here; each one does so only once."""
        if not message.entries:
            return 1
        first, last = message.entries[0].position, message.entries[-1].position
        known = max(self._replica.commits.position, self._proved)
        if not first <= known + 1 <= last:
            return 1
        self._proved = last
        return sum(entry.position <= known for entry in message.entries) / len(message.entries)

    def release_batches(self) -> None:
        """Pass on the batches that have waited for their admission, and what else their limiter has decided."""
        context, batches = self._context, self._limits.batches
        released, costly, pauses_batches = batches.poll()
        if pauses_batches is not None:
            context.inputs.append(PauseBatches(context.now, pauses_batches))
        for peer, body in released:
            if (sender := context.settings.membership.index(peer)) is not None:
                self._take_batch(peer, sender, body)
        settings = self._replica.settings
        for member in map(settings.membership.voter, costly):
            if member is not None and settings.spec.suspects_leaders:
                context.inputs.append(SuspectLeader(context.now, member))
        if batches.is_waiting:
            context.call_later(PAUSE_MS, self.release_batches)

    # -- lanes ------------------------------------------------------------------------------------

    def _has_long_body(self) -> bool:
        """Return whether a batch waits that may hold the signatures of many clients."""
        frames = (frame for inbox in self.waiting.values() for frame in inbox.frames)
        return any(frame.type is FrameType.BODY and len(frame.payload) > LONG_BODY_BYTES for frame in frames)

    def _items(self, peer: str, frames: Sequence[Frame]) -> Iterator[Item]:
        """Yield what lanes can verify in some frames; invalid ones are rejected when they are opened."""
        settings = self._context.settings
        sender = settings.membership.index(peer)
        for frame in frames if sender is not None else ():
            with suppress(WireError, msgspec.DecodeError, RecursionError):
                if frame.type is FrameType.BODY:
                    header, blob = decode_body(frame.payload)
                    made = decode_header(header)
                    # The sender pays for these. Others may be dropped, and would have been verified for free.
                    if (
                        made.origin == sender
                        and made.epoch <= settings.epoch
                        and self._limits.batches.would_admit(peer)
                    ):
                        yield from ((claim[2][:4], PROPOSALS, claim) for claim in self._executor.claims_in(blob))
                elif frame.type in (FrameType.VOTE, FrameType.PROPOSAL) and sender is not None:
                    item = PeerFrame(sender, frame.type, bytes(frame.payload))
                    yield decode_envelope(frame.payload).lane_key, PRIORITIES[frame.type], item
