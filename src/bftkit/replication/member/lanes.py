"""Lanes: worker processes that verify the signatures in frames before the member opens them.

The `ShardRouter` sends all frames of one proposal to the same lane, whose cache then knows the votes that come back in
certificates. Frames wait for their lane in a bounded channel, votes before proposals before clients' requests.

A lane only fills the cache of the member's verifier with valid signatures, and the member still judges every frame
itself. So a worker that is slow, stuck or dead costs time, but never a message (decision 0039).
"""

from collections.abc import Iterable
from contextlib import suppress

from bftkit.core.channel import PriorityChannel
from bftkit.core.shard_router import ShardRouter
from bftkit.core.statement import SignedBytes, VerifySignature
from bftkit.errors import WireError
from bftkit.protocol.wire.framing import Frame, FrameType
from bftkit.replication.member.codec import PeerCodec
from bftkit.replication.member.context import MemberContext, Verifier
from bftkit.replication.member.effects import PeerFrame, Verified, Verify

FEWEST = 8
"""Fewest frames or signatures in a turn for which lanes are used: an exchange costs as much as a few verifications."""

JOB_ITEMS = 256
"""Most frames and signatures in one job: some 16 ms of work."""

CAPACITY = (1_024, 1_024, 1_024)
"""Items that may wait for one lane, by priority. The member verifies further ones itself."""

PATIENCE_MS = 100
"""Longest wait for a job. After that its lane gets no more, until it has answered."""


class Ticket:
    """The items of one source that lanes have yet to verify."""

    __slots__ = ("left",)

    def __init__(self) -> None:
        self.left: int = 0


Item = tuple[bytes, int, PeerFrame | SignedBytes]
"""The key that chooses the lane, the priority, and what to verify."""


class _Lane:
    def __init__(self) -> None:
        self.waiting: PriorityChannel[tuple[Ticket, PeerFrame | SignedBytes]] = PriorityChannel(CAPACITY, JOB_ITEMS)
        self.running: list[Ticket] = []
        self.since: int | None = None
        """When its present job began."""
        self.is_late = False


class Lanes:
    """The lanes of a member that has worker processes."""

    def __init__(self, context: MemberContext, verifier: Verifier, count: int, fewest: int = FEWEST) -> None:
        self.fewest = fewest
        self._context = context
        self._verifier = verifier
        self._router = ShardRouter(count)
        self._lanes = [_Lane() for _ in range(count)]

    @property
    def depth(self) -> int:
        """Return the number of items that wait for a lane."""
        return sum(len(lane.waiting) for lane in self._lanes)

    def submit(self, items: Iterable[Item]) -> Ticket:
        """Queue items; the ticket has none left when waiting longer is of no use."""
        ticket = Ticket()
        for key, priority, item in items:
            lane = self._lanes[self._router.lane(key)]
            if not lane.is_late and lane.waiting.send(priority, (ticket, item)):
                ticket.left += 1
        return ticket

    def end_turn(self) -> None:
        """Give a job to each idle lane that items wait for."""
        context = self._context
        for number, lane in enumerate(self._lanes):
            if lane.since is None and (taken := lane.waiting.receive()):
                lane.running, lane.since = [ticket for ticket, _ in taken], context.now
                frames = [item for _, item in taken if isinstance(item, PeerFrame)]
                claims = [item for _, item in taken if not isinstance(item, PeerFrame)]
                context.effects.append(Verify(number, frames, claims))
                context.call_later(PATIENCE_MS, self._give_up)

    def verified(self, result: Verified) -> None:
        """Take the answer of a lane."""
        lane = self._lanes[result.lane]
        for claim in result.valid:
            self._verifier.add(*claim)
        self._release(lane)
        lane.since, lane.is_late = None, False

    def _release(self, lane: _Lane) -> None:
        for ticket in lane.running:
            ticket.left -= 1
        lane.running = []

    def _give_up(self) -> None:
        context = self._context
        for lane in self._lanes:
            if lane.since is not None and context.now - lane.since >= PATIENCE_MS:
                lane.is_late = True
                while taken := lane.waiting.receive():
                    lane.running += (ticket for ticket, _ in taken)
                self._release(lane)
        began = [lane.since for lane in self._lanes if lane.since is not None and not lane.is_late]
        if began:
            context.call_later(min(began) + PATIENCE_MS - context.now, self._give_up)


def valid_signatures(job: Verify, codec: PeerCodec | None, verify: VerifySignature) -> list[SignedBytes]:
    """Do the job of a lane, in its worker. Without the epoch's codec, it verifies only the signatures of clients."""
    valid: list[SignedBytes] = []

    def note(public_key: bytes, statement: bytes, signature: bytes) -> bool:
        is_valid = verify(public_key, statement, signature)
        if is_valid:
            valid.append((public_key, statement, signature))
        return is_valid

    for claim in job.claims:
        note(*claim)
    for frame in job.frames:
        if codec is not None and frame.sender < len(codec.settings.membership.replicas):
            with suppress(WireError):  # the member finds that too, and counts it
                codec.open(frame.sender, Frame(FrameType(frame.type), frame.payload), note)
    return valid
