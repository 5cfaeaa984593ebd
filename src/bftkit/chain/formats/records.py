"""The records in a validator's write-ahead log, and which of them a restart still needs."""

from collections.abc import Iterator
from dataclasses import dataclass, field

import msgspec

from bftkit.chain.formats.block import EngineChoice
from bftkit.chain.formats.messages import Proposal, Vote
from bftkit.chain.formats.state import ChainState
from bftkit.chain.formats.watermark import Watermark
from bftkit.core.checkpoint import Checkpoint
from bftkit.core.ids import LARGEST_NUMBER
from bftkit.core.log import Commit
from bftkit.core.signing_guard import StepRecord


class Preference(msgspec.Struct, frozen=True, array_like=True, tag=101):
    """The engine that the configuration names."""

    engine: EngineChoice | None
    height: int | None
    """The chain's height at the edit, None until this node is level with the chain, or -1 if there was no edit."""


class Step(msgspec.Struct, frozen=True, array_like=True, tag=102):
    """What one step of the engine has persisted and signed."""

    epoch: int
    number: int
    """The step's place in its epoch, so that a repeated record has no effect."""
    record: StepRecord
    version: str
    """The engine's version, with which alone the records and their signatures make sense."""
    voted_position: int | None = None
    """The highest position at which the engine has voted for a block in this epoch, or None if that is unknown."""


class Decision(msgspec.Struct, frozen=True, array_like=True, tag=103):
    """A position of the engine's log."""

    epoch: int
    entry: Commit


class Stable(msgspec.Struct, frozen=True, array_like=True, tag=104):
    """A stable checkpoint of the engine's log."""

    epoch: int
    checkpoint: Checkpoint


class LostLog(msgspec.Struct, frozen=True, array_like=True, tag=105):
    """The key may have signed what this log lacks, as after the restore of a backup. See `abstention.py`."""

    height: int | None
    """The highest height at which it may have voted, or None until the other validators have answered."""


class AcceptedRisk(msgspec.Struct, frozen=True, array_like=True, tag=106):
    """The operator wants the key to sign, although its log may be lost."""

    height: int | None
    """The height up to which the key's earlier votes are ignored, or None until the node has caught up."""


class Session(msgspec.Struct, frozen=True, array_like=True, tag=107):
    """A start of this node that is about to claim its signer's seat. See `seat.py`."""

    name: bytes
    predecessor: bytes
    """The session that has the seat, or nothing."""


class Dropped(msgspec.Struct, frozen=True, array_like=True, tag=108):
    """Accepted blocks that no vote of this validator can help to order any more. See `rivals.py`."""

    block_hashes: tuple[bytes, ...]


class Extending(msgspec.Struct, frozen=True, array_like=True, tag=109):
    """What the application has returned as this validator's one extension for a block. It is signed later."""

    height: int
    block_hash: bytes
    data: bytes


class Judged(msgspec.Struct, frozen=True, array_like=True, tag=110):
    """The extensions for a block that an application has accepted, and cannot judge again after the block's commit."""

    height: int
    extensions: tuple[tuple[bytes, bytes, bytes], ...]
    """Each validator's key, data and signature."""


Record = (
    Proposal
    | Vote
    | Preference
    | Step
    | Decision
    | Stable
    | LostLog
    | AcceptedRisk
    | Session
    | Dropped
    | Extending
    | Judged
)
"""All records. A `Proposal` is one that the validator has accepted, and a `Vote` is the validator's own."""


@dataclass
class LiveRecords:
    """The records that no later record or final block has superseded.

    Applying these records again changes nothing, so a log can be compacted by appending them and deleting the rest.
    """

    proposals: dict[bytes, Proposal] = field(default_factory=dict)
    """The accepted blocks that are neither final nor dropped, in the order of their acceptance."""
    vote: Vote | None = None
    extending: Extending | None = None
    judged: Judged | None = None
    preference: Preference | None = None
    lost: LostLog | None = None
    accepted: AcceptedRisk | None = None
    session: Session | None = None
    epoch: int = 0
    steps: dict[int, Step] = field(default_factory=dict)
    decisions: dict[int, Decision] = field(default_factory=dict)
    """The decision at the stable checkpoint, and those after it."""
    stable: Stable | None = None

    def apply(self, record: Record) -> None:
        """Add a record, and drop the records that it supersedes."""
        if isinstance(record, Proposal):
            self.proposals[record.block.hash] = record
        elif isinstance(record, Dropped):
            self.proposals = {key: each for key, each in self.proposals.items() if key not in record.block_hashes}
        elif isinstance(record, Vote):
            self.vote = record
        elif isinstance(record, Extending):
            self.extending = record
        elif isinstance(record, Judged):
            self.judged = record
        elif isinstance(record, Preference):
            self.preference = record
        elif isinstance(record, LostLog):
            self.lost = record
        elif isinstance(record, AcceptedRisk):
            self.accepted = record
        elif isinstance(record, Session):
            self.session = record
        elif record.epoch >= self.epoch:
            self.drop_final(0, record.epoch)
            self._apply_to_epoch(record)

    def _apply_to_epoch(self, record: Step | Decision | Stable) -> None:
        if isinstance(record, Step):
            if record.record.replaces_earlier:
                self.steps = {number: step for number, step in self.steps.items() if number >= record.number}
            self.steps[record.number] = record
        elif isinstance(record, Decision):
            self.decisions[record.entry.position] = record
        else:
            self.stable = record
            covered = record.checkpoint.position
            self.decisions = {position: each for position, each in self.decisions.items() if position >= covered}

    def drop_final(self, height: int, epoch: int) -> None:
        """Drop the proposals up to a final height, and all records from before an epoch."""
        if self.proposals:
            self.proposals = {
                key: each
                for key, each in self.proposals.items()
                if each.block.height > height and each.block.header.epoch >= epoch
            }
        if epoch > self.epoch:
            self.epoch = epoch
            self.steps = {}
            self.decisions = {}
            self.stable = None

    def final_height(self, depth: int) -> int:
        """Return the height up to which this validator must have stored the blocks when it wrote these records."""
        heights = [max(each.block.height - depth, each.block.header.epoch) for each in self.proposals.values()]
        return max(self.epoch, self.vote.height - 1 if self.vote else 0, *heights)

    def watermark(self, state: ChainState) -> Watermark | None:
        """Return how far these records and the blocks up to a state keep the key from signing again.

        A log that is known to be lost keeps it from signing anywhere, and has no watermark until that ends.
        """
        lost_height = 0 if self.lost is None else self.lost.height
        if lost_height is None:
            return None
        height = max(state.height, lost_height, self.vote.height if self.vote else 0)
        if state.epoch < lost_height:  # the key stays out of all these epochs, as if it had finished them
            return Watermark(height, lost_height - 1, LARGEST_NUMBER - 1)
        return Watermark(height, state.epoch, max(self.steps, default=0) if self.epoch == state.epoch else 0)

    def __iter__(self) -> Iterator[Record]:
        singles = (
            self.lost,
            self.accepted,
            self.session,
            self.preference,
            self.vote,
            self.extending,
            self.judged,
            self.stable,
        )
        yield from (each for each in singles if each is not None)
        yield from self.proposals.values()
        yield from self.steps.values()
        yield from self.decisions.values()
