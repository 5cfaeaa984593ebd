"""Outputs of an engine, which its host performs in list order.

`Persist` is a barrier, across steps too: nothing that follows it, in this step or a later one, leaves the node
before the record is durable. Only messages marked `early` may overtake it.
"""

from typing import Any

import msgspec

from bftkit.core.batch import BatchRef
from bftkit.core.checkpoint import CheckpointCertificate
from bftkit.core.ids import ReplicaIndex
from bftkit.core.log import CommitProof
from bftkit.core.votes import EquivocationProof


class Send(msgspec.Struct, frozen=True, gc=False):
    """Send a message to one member.

    A message addressed to the sender comes back as `Received` once earlier records are durable.
    """

    to: ReplicaIndex
    message: Any
    # Raft §10.2.1: the leader sends new entries while it writes them to its own disk. This saves the time of one sync.
    early: bool = False
    """Whether the message may be sent before earlier records are durable.

    Never set this flag for a vote, or for a proposal in a Byzantine group, because the sender could contradict the
    message after a crash.
    """


class Broadcast(msgspec.Struct, frozen=True, gc=False):
    """Send a message to every member, including the sender itself."""

    message: Any
    early: bool = False
    """Whether the message may be sent before earlier records are durable.

    The restrictions on `Send.early` apply here too.
    """


# Raft Fig. 2 requires a server to persist its term, vote and log entries before it answers an RPC. In a Byzantine
# group, a member that lost its vote in a crash could vote for a different value, which is equivocation.
class Persist(msgspec.Struct, frozen=True, gc=False):
    """Make a record durable before any later output becomes visible.

    After a restart, `EngineSpec.build` receives the records of the epoch in this order.
    """

    record: Any
    replaces_earlier: bool = False
    """Whether this record contains everything from earlier records of this epoch, so that the log may drop them."""


class SetTimer(msgspec.Struct, frozen=True, gc=False):
    """Start a timer, or restart it if it is already running."""

    timer: str
    """Name of the timer, chosen by the engine and passed back in `TimerFired`."""
    delay_ms: int
    # Raft §5.2: with random election timeouts, usually one member becomes a candidate before the others, so votes are
    # rarely split.
    jitter_ms: int = 0
    """Upper bound of a random delay that the host adds, so that members do not time out together."""


class CancelTimer(msgspec.Struct, frozen=True, gc=False):
    """Cancel a timer if it is running."""

    timer: str


class Commit(msgspec.Struct, frozen=True, gc=False):
    """Report that a log position is decided.

    The engine must commit positions in order and without gaps.
    """

    position: int
    # PBFT §4.4: a new primary fills gaps between the proposals of earlier views with null requests.
    refs: tuple[BatchRef, ...]
    """The batches in their order, or empty for a null request or an empty block."""
    proof: CommitProof


class FetchBatches(msgspec.Struct, frozen=True, gc=False):
    """Ask the host whether the engine may vote for these batches.

    The host responds with `BatchesAvailable` once it has accepted a batch, or knows that the batch is void. It may
    respond late or never, and it forgets open requests when the view changes or when there are too many. The engine
    must therefore repeat a request that it still needs, for example on its retransmission timer.

    An open offer needs no request, and the host does not answer one.
    """

    refs: tuple[BatchRef, ...]
    sources: tuple[ReplicaIndex, ...]
    """Members that may have the bodies, in the order in which to try them."""
    proposer: ReplicaIndex | None = None
    """The member whose new proposal refers to the batches, which a Byzantine fault-tolerant engine must specify.

    In such an engine, None says that a quorum has certified the batches, so the host does not validate them again.
    """
    position: int = 0
    """The position for which a quorum has certified the batches, if `proposer` is None."""


class StartCatchUp(msgspec.Struct, frozen=True, gc=False):
    """Fetch the decisions up to `position`, because the engine lags too far to catch up by itself."""

    position: int
    sources: tuple[ReplicaIndex, ...]
    """Members that are known to have reached the position."""
    checkpoint: CheckpointCertificate | None = None
    """The stable checkpoint to reach, if the engine has seen one."""


class Reject(msgspec.Struct, frozen=True, gc=False):
    """Report that a member sent a message that no correct member would send.

    The host counts the violation and reports it to the operator.
    """

    sender: ReplicaIndex
    reason: str
    """A description of the violation, for the operator."""


class ReportEquivocation(msgspec.Struct, frozen=True, gc=False):
    """Report proof that a member signed two conflicting statements for the same slot."""

    evidence: EquivocationProof


EngineOutput = (
    Send
    | Broadcast
    | Persist
    | SetTimer
    | CancelTimer
    | Commit
    | FetchBatches
    | StartCatchUp
    | Reject
    | ReportEquivocation
)
"""Union of all output types that `ConsensusEngine.step` returns."""
