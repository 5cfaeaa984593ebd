"""The inputs that an engine receives from its host.

Every input carries `now`, the host's monotonic time in milliseconds.
"""

from typing import Any

import msgspec

from bftkit.core.batch import BatchRef
from bftkit.core.checkpoint import CheckpointCertificate
from bftkit.core.ids import ReplicaIndex
from bftkit.core.log import CommitProof


class Received(msgspec.Struct, frozen=True, gc=False):
    """A decoded, well-formed message whose signatures have all been verified.

    The connection authenticates `sender`. The engine also receives its own broadcasts this way.
    """

    now: int
    sender: ReplicaIndex
    message: Any


class BatchesAvailable(msgspec.Struct, frozen=True, gc=False):
    """Notification that the bodies of these batches are now stored locally.

    A leader may propose them, and other members start monitoring that they get ordered. An engine that was waiting for
    a body may now vote. Like every output not marked `early`, the vote is sent only after the body is durable.
    """

    now: int
    refs: tuple[BatchRef, ...]
    # Only the host knows how long it retains decisions, so an engine could mistake a decided batch for a new one.
    decided: bool = False
    """Whether the batches are already decided, or are void, such as the rivals of a decided block.

    A received proposal may still refer to them, but the engine must neither propose them nor keep waiting for them to
    be ordered.
    """


class TimerFired(msgspec.Struct, frozen=True, gc=False):
    """One of the engine's timers expired without being restarted or cancelled."""

    now: int
    timer: str


# PBFT §4.3: a member that lacks messages below a stable checkpoint fetches the state, so the others need not keep
# them.
class CheckpointStable(msgspec.Struct, frozen=True, gc=False):
    """Notification that a quorum has certified the log up to a position that this member has reached.

    The engine discards everything below that position.
    """

    now: int
    checkpoint: CheckpointCertificate


class CaughtUp(msgspec.Struct, frozen=True, gc=False):
    """The host caught up without the engine, so every position up to `position` is decided and known locally.

    The engine continues after this position. It must not vote again in a view that it has abandoned.
    """

    now: int
    position: int
    refs: tuple[BatchRef, ...]
    """The batches known to have been decided since the engine's last committed position."""
    proof: CommitProof | None
    """Proof of the decision at `position`, if the host has one."""


class SuspectLeader(msgspec.Struct, frozen=True, gc=False):
    """Stop waiting for this leader, because it is too slow or has proposed batches that no correct leader would."""

    now: int
    member: ReplicaIndex


class MembersAway(msgspec.Struct, frozen=True, gc=False):
    """Notification of the members that the engine should skip as leaders.

    Each notification replaces the previous list. Initially, no member is away.

    This is only a hint, because a Byzantine member may report a different status to each peer.
    """

    now: int
    away: tuple[ReplicaIndex, ...]
    """Members that cannot lead at the moment. The list may include the local member."""
    unreachable: tuple[ReplicaIndex, ...] = ()
    """Members that are disconnected from this member, although they may still reach the others.

    A member that leaves this set has reconnected and may have missed messages. The engine may retransmit them at a
    limited rate.
    """


EngineInput = Received | BatchesAvailable | TimerFired | CheckpointStable | CaughtUp | SuspectLeader | MembersAway
"""Union of all input types that `ConsensusEngine.step` accepts."""
