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
    """Notification that the engine may vote for these batches and, unless they are marked `decided`, must order them.

    Only the leader, as `status` reports it, is *offered* batches. At most 16 offers are open at once, and the engine
    must order them in the order of the offers. The other members learn of a batch only in answer to `FetchBatches`.
    Like every output not marked `early`, a vote is sent only after the batch is durable.
    """

    now: int
    refs: tuple[BatchRef, ...]
    decided: bool = False
    """Whether the engine may only vote for the batches, and must not propose them.

    The host sets this flag when it answers `FetchBatches`. It also sets the flag to withdraw offers: when the view or
    the leader changes, or when an offer has become void, such as the rival of a decided block.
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
    """The host's watchdog has expired: a batch is due, and this leader has ordered none in time.

    This input is the only sign that a batch is due. The engine must work to replace the leader although it has no batch
    itself, and must repeat its messages until the view ends. The leader receives the input too, about itself. The host
    repeats it while the suspicion holds. An engine ignores it if `member` is not its current leader.

    A Byzantine fault-tolerant engine has no timer that judges a leader. It leaves a view only on this input, when
    enough of its peers leave, or after a block (decision 0158).
    """

    now: int
    member: ReplicaIndex


EngineInput = Received | BatchesAvailable | TimerFired | CheckpointStable | CaughtUp | SuspectLeader
"""Union of all input types that `ConsensusEngine.step` accepts."""
