"""What Raft's tests make by hand: batches, contexts, checkpoints, entries; and groups of its engines."""

from __future__ import annotations

from hashlib import sha256

from bftkit.core.batch import BatchRef
from bftkit.core.checkpoint import Checkpoint, CheckpointCertificate
from bftkit.core.engine import EngineContext
from bftkit.core.epoch import EngineLimits, EpochStart
from bftkit.core.ids import ZERO_DIGEST
from bftkit.core.leader_schedule import FirstLeaders
from bftkit.core.membership import Membership
from bftkit.core.quorum import FaultModel
from bftkit.testing.engines import instance as group_instance
from bftkit.testing.engines.group import START, EngineGroup, GroupSettings, Instance
from bftkit_raft.config import RaftOptions
from bftkit_raft.engine import SPEC
from bftkit_raft.messages import LogEntry


def batch(name: str, origin: int = 0, size: int = 10) -> BatchRef:
    return BatchRef(sha256(name.encode()).digest(), origin, 1, size)


def entry(term: int, *refs: BatchRef) -> LogEntry:
    return LogEntry(term, refs)


def context_of(
    own: int,
    members: int,
    *,
    first: int = 0,
    interval: int = 8,
    powers: tuple[int, ...] | None = None,
    two_thirds: bool = False,
    **options,
) -> EngineContext:
    """The context of a member in an epoch whose first leader is `first`."""
    membership = group_instance.membership_of(SPEC, members, powers)
    if two_thirds:
        membership = Membership(membership.members, FaultModel.BYZANTINE)
    leaders = FirstLeaders((first,), membership.leaders())
    return EngineContext(own, membership, RaftOptions(**options), EngineLimits(checkpoint_interval=interval), leaders)


def genesis_of(context: EngineContext) -> EpochStart:
    interval = context.limits.checkpoint_interval
    return group_instance.genesis_of(SPEC, context.membership, context.options, interval)


def checkpoint_at(position: int) -> CheckpointCertificate:
    """A checkpoint as an engine is told of it; it looks at the position only."""
    return CheckpointCertificate(Checkpoint(position, position, ZERO_DIGEST), None)


def group_of(
    members: int, seed: int = 0, *, interval: int = 8, exchange_ms: int | None = 400, **options
) -> EngineGroup:
    """A group of Raft's engines, started; messages and records are encoded, invariants are watched."""
    settings = GroupSettings(
        options=RaftOptions(**options), interval=interval, thorough=True, invariants=True, exchange_ms=exchange_ms
    )
    return EngineGroup(SPEC, members, seed, settings=settings).start()


def leader_of(group: EngineGroup) -> Instance | None:
    """The live leader of the highest term, if there is one."""
    leaders = [one for one in group.instances if one.alive and one.engine.state.leads]
    return max(leaders, key=lambda one: one.engine.state.term, default=None)


def elected(group: EngineGroup, limit: int = 20_000) -> Instance:
    """Run until a member leads and has committed its whole log."""

    def settled() -> bool:
        one = leader_of(group)
        return one is not None and one.engine.state.commit == one.engine.state.log.last

    group.run_until(settled, limit)
    leader = leader_of(group)
    assert leader is not None
    return leader


__all__ = ["START", "batch", "checkpoint_at", "context_of", "elected", "entry", "genesis_of", "group_of", "leader_of"]
