"""The way from the frames of other members to inputs of the replica.

1. The frames of one read wait in their peer's inbox, and the peer is not read while some are left after a turn.
2. Peers take turns with portions of their frames, unless their account is in debt.
3. If many frames wait and the member has worker processes, pipeline verify their signatures first.
4. A frame is decoded, checked and verified; a redundant vote or batch is dropped before that costs a signature.
5. The replica handles the message, and the sender is charged for the work, unless the replica needed what it sent.
"""

from collections.abc import Callable, Iterator, Sequence
from contextlib import suppress

from bftkit.app.execution.executor import Executor
from bftkit.core.batch import FULL_US, BatchBody, decode_header, price_us, request_count
from bftkit.core.channel import PROPOSALS
from bftkit.core.ids import DECODE_ERRORS, ReplicaIndex
from bftkit.core.inputs import Received, SuspectLeader
from bftkit.core.membership import Membership
from bftkit.core.pipeline import Ticket
from bftkit.errors import WireError
from bftkit.protocol.wire.envelope import decode_body, decode_envelope
from bftkit.protocol.wire.framing import Frame, FrameType
from bftkit.replication.member.accounts import PERIOD_MS, Accounts
from bftkit.replication.member.codec import PRIORITIES, Opened
from bftkit.replication.member.context import MemberContext, Verifier
from bftkit.replication.member.effects import PausePeer, PeerFrame, TraceReceived
from bftkit.replication.member.next_epoch_buffer import NextEpochBuffer
from bftkit.replication.member.signature_pipeline import Item, SignaturePipeline
from bftkit.replication.replica.message_cost import LONE_MESSAGE_US, data_length, listed_us, processing_us, signing_us
from bftkit.replication.replica.message_validation import REDUNDANT
from bftkit.replication.replica.messages import Commits
from bftkit.replication.replica.replica import Replica
from bftkit.replication.replica.settings import ReplicaSettings

TRUSTED_PORTION = 256
"""Frames of a peer that pass together where members trust each other."""

PORTION_FRAMES, PORTION_BYTES = 32, 32_768
"""Frames and bytes after which a portion ends elsewhere, and the account is looked at again."""

PORTIONS_PER_TURN = 4
"""Most portions of one peer in a turn. One read may bring hundreds of requests that take a millisecond each."""

SUSPECTED_PAUSES = 8
"""Pauses for the same frames after which their sender is suspected as a leader."""

LONG_BODY_BYTES = 1_024
"""A shorter batch holds too few signatures to be worth an exchange with a worker."""


class _Inbox:
    """The frames of one peer that wait."""

    __slots__ = ("frames", "is_in_debt", "is_paused", "pauses", "ticket", "verifying")

    def __init__(self) -> None:
        self.frames: list[Frame] = []
        self.is_paused = False
        """Whether the driver does not read from the peer."""
        self.is_in_debt = False
        self.pauses = 0
        """How often these frames have waited for a debt."""
        self.verifying: list[Frame] = []
        """The portion that pipeline verify, until `ticket` has nothing left."""
        self.ticket: Ticket | None = None


class Ingress:
    """Opens the frames of all other members."""

    def __init__(
        self,
        context: MemberContext,
        replica: Replica,
        executor: Executor,
        verifier: Verifier,
        accounts: Accounts,
        pipeline: SignaturePipeline | None,
        deliver: Callable[[Received], None],
    ) -> None:
        """`deliver` has the replica handle a message at once, so that the next vote may turn out to be redundant."""
        self._context = context
        self._replica = replica
        self._executor = executor
        self._verifier = verifier
        self._accounts = accounts
        self._pipeline = pipeline
        self._deliver = deliver
        self.waiting: dict[str, _Inbox] = {}
        """The peers that have frames here."""
        self.last_rejection: str = ""
        """Sender and reason of the newest invalid message."""
        self._newest_batch: dict[ReplicaIndex, int] = {}
        """The highest number of its own batches that each member has sent."""
        self._is_free = False
        """Whether the sender is not charged for the present frame."""
        self._early: NextEpochBuffer[Frame] = NextEpochBuffer()

    @property
    def depth(self) -> int:
        """Return the number of frames that wait."""
        return sum(len(inbox.frames) + len(inbox.verifying) for inbox in self.waiting.values())

    @property
    def is_ready(self) -> bool:
        """Return whether some frames wait only for the next turn."""
        return any(not (one.is_in_debt or (one.ticket and one.ticket.pending)) for one in self.waiting.values())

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
        self._newest_batch.clear()
        for sender, frame in self._early.release():
            self.receive(before.name(sender), (frame,))  # by name: the sender may have another index now

    # -- turns of the peers -----------------------------------------------------------------------

    def take(self) -> None:
        """Pass a bounded part of the waiting frames to the replica; pause the peers that have more."""
        waiting, pipeline = self.waiting, self._pipeline
        if pipeline is not None and self.depth < pipeline.min_items and not self._has_long_body():
            pipeline = None
        for _ in range(PORTIONS_PER_TURN):
            for peer, inbox in tuple(waiting.items()):
                self._take_portion(peer, inbox, pipeline)
            if not waiting:
                return
        for peer, inbox in waiting.items():
            if not inbox.is_paused:
                inbox.is_paused = True
                self._context.effects.append(PausePeer(peer, True))

    def _take_portion(self, peer: str, inbox: _Inbox, pipeline: SignaturePipeline | None) -> None:
        if inbox.is_in_debt:
            return
        if inbox.ticket is None and inbox.frames:
            distrusts = self._context.settings.distrusts
            if distrusts and self._accounts.is_in_debt(peer):
                self._pause(peer, inbox)
                return
            count = _portion(inbox.frames) if distrusts else TRUSTED_PORTION
            inbox.verifying, inbox.frames = inbox.frames[:count], inbox.frames[count:]
            # Only the members of a Byzantine epoch sign much.
            if pipeline is not None and distrusts:
                inbox.ticket = pipeline.submit(self._items(peer, inbox.verifying))
        if inbox.ticket is not None and inbox.ticket.pending:
            return
        portion, inbox.verifying, inbox.ticket = inbox.verifying, [], None
        for frame in portion:
            self._take_frame(peer, frame)
        if not inbox.frames:
            del self.waiting[peer]
            if inbox.is_paused:
                self._context.effects.append(PausePeer(peer, False))

    def _pause(self, peer: str, inbox: _Inbox) -> None:
        """Let a member wait for its account. As a leader it would keep the group waiting, so suspect it in the end."""
        context, settings = self._context, self._replica.settings
        inbox.is_in_debt, inbox.pauses = True, inbox.pauses + 1
        context.counters.throttled += 1
        context.call_later(PERIOD_MS, self._end_pauses)
        member = settings.membership.voter(peer)
        if inbox.pauses % SUSPECTED_PAUSES == 0 and member is not None and settings.spec.suspects_leaders:
            context.inputs.append(SuspectLeader(context.now, member))

    def _end_pauses(self) -> None:
        for inbox in self.waiting.values():
            inbox.is_in_debt = False

    # -- one frame --------------------------------------------------------------------------------

    def _take_frame(self, peer: str, frame: Frame) -> None:
        context, counters = self._context, self._context.counters
        counters.received += 1
        # Look up the index here and not earlier: a new epoch may have begun while the frame waited.
        sender = context.settings.membership.index(peer)
        if sender is None:
            return
        if frame.type is FrameType.TRACE:
            context.effects.append(TraceReceived(peer, frame.payload))
            if context.settings.distrusts:
                self._accounts.charge(peer, processing_us(len(frame.payload)))
            return
        verified, misses, self._is_free = counters.verified, self._verifier.misses, False
        is_body, position, extra_us = frame.type is FrameType.BODY, self._replica.commits.position, 0
        try:
            is_redundant = self._is_redundant_body if is_body else self._replica.is_redundant
            opened = context.codec.open(sender, frame, self._verify, is_redundant)
        except WireError as error:
            counters.rejected += 1
            self.last_rejection = f"{peer}: {error}"
            event, self._is_free, extra_us = None, False, FULL_US * is_body  # a worker may have verified its requests
        else:
            if opened is not None and opened.message is not None and opened.message is not REDUNDANT:
                event = Received(context.now, sender, opened.message, opened.epoch, context.settings.epoch)
            else:
                event = self._without_message(sender, frame, opened)
        new = self._verifier.misses - misses
        if event is not None:
            self._deliver(event)
        if context.settings.distrusts and not self._is_free:
            message = None if event is None else event.message
            data = len(frame.payload) if is_body else data_length(message)
            us = processing_us(len(frame.payload) - data, new, counters.verified - verified - new, data=data)
            if frame.type is FrameType.CONTROL:  # each request passes alone
                us += LONE_MESSAGE_US + listed_us(message) + signing_us(message)
            elif type(message) is Commits and message.entries:
                # A member that helps this one to catch up sends hundreds of new signatures.
                us -= us * min(len(message.entries), self._replica.commits.position - position) // len(message.entries)
            self._accounts.charge(peer, us + extra_us)

    def _is_redundant_body(self, settings: ReplicaSettings, sender: ReplicaIndex, body: BatchBody) -> bool:
        """Return whether a batch is of no use. Its sender pays only then, and only if it could know that."""
        if not settings.distrusts:
            return False  # nothing is verified or charged, and the replica drops what it does not need
        ref, replica = body.ref, self._replica
        is_needed = self._is_free = replica.dissemination.needs(ref)
        if (ref.origin, ref.epoch) == (sender, settings.epoch) and ref.number > self._newest_batch.get(sender, 0):
            self._newest_batch[sender] = ref.number
            self._is_free = is_needed or replica.tracks.is_in_range(sender, ref.number)
        return not is_needed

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

    def _verify(self, public_key: bytes, statement: bytes, signature: bytes) -> bool:
        self._context.counters.verified += 1
        return self._verifier.verify(public_key, statement, signature)

    # -- pipeline ------------------------------------------------------------------------------------

    def _has_long_body(self) -> bool:
        """Return whether a batch waits that may hold the signatures of many clients."""
        frames = (frame for inbox in self.waiting.values() for frame in inbox.frames)
        return any(frame.type is FrameType.BODY and len(frame.payload) > LONG_BODY_BYTES for frame in frames)

    def _items(self, peer: str, frames: Sequence[Frame]) -> Iterator[Item]:
        """Yield what pipeline can verify in some frames; invalid ones are rejected when they are opened."""
        settings = self._context.settings
        sender = settings.membership.index(peer)
        for frame in frames if sender is not None else ():
            with suppress(WireError, *DECODE_ERRORS):
                if frame.type is FrameType.BODY:
                    header, blob = decode_body(frame.payload)
                    made = decode_header(header)
                    # Others are dropped, and would have been verified for free.
                    is_new = made.origin == sender and self._replica.tracks.takes(made.epoch, sender, made.number)
                    if is_new and blob and price_us(request_count(blob), 0, 0) <= FULL_US:
                        yield from ((claim[2][:4], PROPOSALS, claim) for claim in self._executor.claims_in(blob))
                elif frame.type in (FrameType.VOTE, FrameType.PROPOSAL) and sender is not None:
                    item = PeerFrame(sender, frame.type, bytes(frame.payload))
                    yield decode_envelope(frame.payload).routing_key, PRIORITIES[frame.type], item


def _portion(frames: Sequence[Frame]) -> int:
    """Return how many frames from the first on may pass. A request ends them: its answer may cost far more."""
    size = 0
    for count, frame in enumerate(frames, 1):
        size += len(frame.payload)
        if frame.type is FrameType.CONTROL or count == PORTION_FRAMES or size > PORTION_BYTES:
            break
    return count
