"""Blocks, entries, contexts, checkpoints and groups for Raft's tests."""

from hashlib import sha256

from bftkit.core.checkpoint import Checkpoint
from bftkit.core.engine import EngineContext
from bftkit.core.ids import ZERO_DIGEST, canonical
from bftkit.core.leader_schedule import FirstLeaders
from bftkit.core.log import BlockRef, CommitProof
from bftkit.core.quorum import FaultModel, Quorum
from bftkit.testing.engines.group import EngineGroup, GroupSettings, Instance
from bftkit.testing.rotation import rotation_by_power
from bftkit_raft.config import RaftOptions
from bftkit_raft.engine import SPEC
from bftkit_raft.messages import CommitTerms, LogEntry


def block(name: str) -> BlockRef:
    return BlockRef(1, ZERO_DIGEST, sha256(name.encode()).digest())


def blocks(count: int) -> list[BlockRef]:
    return [block(f"m{number}") for number in range(count)]


def entry(term: int, block: BlockRef | None = None) -> LogEntry:
    return LogEntry(term, block)


def proof(term: int, entry_term: int) -> CommitProof:
    return CommitProof(links=canonical(CommitTerms(term, entry_term)))


def context_of(
    own: int,
    members: int,
    *,
    first: int = 0,
    interval: int = 8,
    powers: tuple[int, ...] | None = None,
    two_thirds: bool = False,
) -> EngineContext:
    """The context of a member in an epoch whose first leader is `first`."""
    quorum = Quorum.of(FaultModel.BYZANTINE if two_thirds else FaultModel.CRASH, powers or members)
    return EngineContext(own, quorum, RaftOptions(), FirstLeaders((first,), rotation_by_power(quorum.powers)), interval)


def checkpoint_at(position: int) -> Checkpoint:
    """A checkpoint without a certificate. The engine reads only the position."""
    return Checkpoint(position, position, ZERO_DIGEST)


def group_of(members: int, seed: int = 0, *, interval: int = 8, exchange_ms: int | None = 400) -> EngineGroup:
    """A started group that encodes all messages and records, and checks the invariants."""
    settings = GroupSettings(interval=interval, thorough=True, invariants=True, exchange_ms=exchange_ms)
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
