"""Inputs of an engine. Each has `now`: the replica's monotonic clock in milliseconds, which never goes back."""

from typing import Any

import msgspec

from bftkit.core.batch import BatchRef
from bftkit.core.checkpoint import CheckpointCertificate
from bftkit.core.ids import ReplicaIndex
from bftkit.core.log import CommitProof


class Received(msgspec.Struct, frozen=True, gc=False):
    """A message arrived. It is decoded and well-formed, and every signature in it is verified.

    The channel authenticates `sender`. The engine's own broadcasts come back as this input too.
    """

    now: int
    sender: ReplicaIndex
    message: Any
    """None if the message is of an epoch whose engine is not loaded here, so that it cannot be decoded."""
    epoch: int | None = None
    """Epoch of the sender, if the message states it. Engines receive only messages of their own epoch."""
    counted_in: int | None = None
    """Epoch in whose membership `sender` is an index, if the replica may have entered another one since."""


class BatchesAvailable(msgspec.Struct, frozen=True, gc=False):
    """The bodies of these batches are stored here.

    A leader may now propose them. The other members start to watch that they are ordered. An engine that waited for a
    body before it votes may now vote: like every output that is not `early`, the vote leaves after the body is durable.
    """

    now: int
    refs: tuple[BatchRef, ...]
    # Only the replica knows for how long it keeps its decisions, so an engine could take such a batch for a new one.
    decided: bool = False
    """True if these batches need no decision: they have one, or another batch has taken their number. A proposal may
    name them, but the engine must not propose them or watch that they are ordered, and stops that if it has begun."""


class TimerFired(msgspec.Struct, frozen=True, gc=False):
    """A timer expired that the engine set, and neither restarted nor cancelled since."""

    now: int
    timer: str


# PBFT §4.3: a replica that lacks messages below a stable checkpoint fetches the state, so the others need not keep
# them.
class CheckpointStable(msgspec.Struct, frozen=True, gc=False):
    """A quorum certified the state at a position that this replica has executed.

    The engine discards everything below it.
    """

    now: int
    checkpoint: CheckpointCertificate


class CaughtUp(msgspec.Struct, frozen=True, gc=False):
    """The replica caught up with the others by itself: every position up to this one is decided and known here.

    The engine continues behind this position. It must not vote again in a view that it has abandoned.
    """

    now: int
    position: int
    refs: tuple[BatchRef, ...]
    """Batches that were decided since the last position of the engine, as far as the replica knows them."""
    proof: CommitProof | None
    """Proof of the decision at `position`, if the replica has one."""


class EpochEnded(msgspec.Struct, frozen=True, gc=False):
    """The epoch ends at this position. The engine orders nothing behind it, and still answers members that lag."""

    now: int
    position: int


class ReadIndexRequest(msgspec.Struct, frozen=True, gc=False):
    """A client wants a linearizable read (Raft §6.4).

    The engine answers with `ReadIndexReady` and this `token` once it knows a position that includes every earlier
    write.
    """

    now: int
    token: int


class TransferLeadership(msgspec.Struct, frozen=True, gc=False):
    """Let another member lead, if the engine supports it (Raft §3.10)."""

    now: int
    target: ReplicaIndex


class SuspectLeader(msgspec.Struct, frozen=True, gc=False):
    """Do not wait for this leader: it is too slow, or has named batches that no correct leader would name."""

    now: int
    member: ReplicaIndex


class MembersAway(msgspec.Struct, frozen=True, gc=False):
    """Do not wait for these members as leaders. Each such input replaces the last one; at first no member is away.

    This is a hint: a Byzantine member may tell each replica something else.
    """

    now: int
    away: tuple[ReplicaIndex, ...]
    """Members that have said that they stop or cannot lead, and have not caught up since; perhaps the own one."""
    unreachable: tuple[ReplicaIndex, ...] = ()
    """Members without a connection to this one. They may still reach all others. A member that is no longer among
    them has connected, and may have missed messages: the engine may repeat them, at a limited rate."""


EngineInput = (
    Received
    | BatchesAvailable
    | TimerFired
    | CheckpointStable
    | CaughtUp
    | EpochEnded
    | ReadIndexRequest
    | TransferLeadership
    | SuspectLeader
    | MembersAway
)
"""Every input of `ConsensusEngine.step`."""
