"""What HotStuff's tests make by hand: batches, contexts, certificates, blocks; and groups of its engines."""

from __future__ import annotations

from collections.abc import Sequence
from hashlib import sha256
from typing import Any

import msgspec

from bftkit.core.batch import BatchRef
from bftkit.core.block import VOTE_KIND, ChainedBlock, round_of
from bftkit.core.certificate import QuorumCertificate
from bftkit.core.checkpoint import Checkpoint, CheckpointCertificate
from bftkit.core.engine import EngineContext
from bftkit.core.epoch import EngineLimits, EpochStart
from bftkit.core.ids import ZERO_DIGEST, canonical
from bftkit.core.quorum import FaultModel, Quorum
from bftkit.core.statement import Statement
from bftkit.testing.engines import instance as group_instance
from bftkit.testing.engines.group import START, EngineGroup, GroupSettings
from bftkit_hotstuff.config import HotStuffOptions
from bftkit_hotstuff.engine import SPEC
from bftkit_hotstuff.messages import GENESIS_QC, Proposal, TimeoutCertificate, TimeoutVote, timeout_statement
from bftkit_hotstuff.views import ROUNDS_PER_VIEW, view_of

RULES = ("jolteon", "three_chain")


def signature_of(signer: int, statement: Statement) -> bytes:
    """A tag that stands for a signature."""
    tag = sha256(b"%d" % signer + canonical(statement)).digest()
    return tag + tag


def signed(signer: int, message: Any) -> Any:
    return msgspec.structs.replace(message, signature=signature_of(signer, message.statement()))


def batch(name: str, origin: int = 0) -> BatchRef:
    return BatchRef(sha256(name.encode()).digest(), origin, 1, 10)


def context_of(
    own: int, members: int, *, interval: int = 4, powers: tuple[int, ...] | None = None, **options: Any
) -> EngineContext:
    membership = group_instance.membership_of(SPEC, members, powers)
    return EngineContext(own, membership, HotStuffOptions(**options), EngineLimits(checkpoint_interval=interval))


def genesis_of(context: EngineContext) -> EpochStart:
    interval = context.limits.checkpoint_interval
    return group_instance.genesis_of(SPEC, context.membership, context.options, interval)


def checkpoint_at(position: int, signers: Sequence[int] = (0, 1, 2), members: int = 4) -> CheckpointCertificate:
    checkpoint = Checkpoint(position, position, ZERO_DIGEST)
    statement = checkpoint.statement()
    votes = {signer: signature_of(signer, statement) for signer in signers}
    return CheckpointCertificate(checkpoint, QuorumCertificate.of(statement, votes, members))


def qc_for(block: ChainedBlock, signers: Sequence[int] | None = None, members: int = 4) -> QuorumCertificate:
    """The certificate of a block, signed by these members, or by as few as it takes."""
    if signers is None:
        signers = range(Quorum.of(FaultModel.BYZANTINE, members).quorum)
    statement = Statement(VOTE_KIND, block.round, 0, block.header().id)
    votes = {signer: signature_of(signer, statement) for signer in signers}
    return QuorumCertificate.of(statement, votes, members)


def first_round(view: int) -> int:
    """The round of a view's first block."""
    return max(1, view * ROUNDS_PER_VIEW)


def tc_for(view: int, qcs: Sequence[QuorumCertificate] = (GENESIS_QC, GENESIS_QC, GENESIS_QC)) -> TimeoutCertificate:
    """The certificate of a view in which members 0, 1, ... have timed out, who knew these newest certificates."""
    votes = tuple(
        TimeoutVote(who, round_of(qc), signature_of(who, timeout_statement(view, round_of(qc))))
        for who, qc in enumerate(qcs)
    )
    return TimeoutCertificate(view, votes, max(qcs, key=round_of))


def block_on(
    parent: ChainedBlock | None, round_number: int, refs: Sequence[BatchRef] = (), *, members: int = 4, **fields: Any
) -> ChainedBlock:
    """A block of the round's leader, on a certified parent."""
    justify = qc_for(parent, members=members) if parent is not None else GENESIS_QC
    height = parent.height + 1 if parent is not None else 1
    values = {
        "author": view_of(round_number) % members,
        "refs": tuple(refs),
        "justify": justify,
        "height": height,
        **fields,
    }
    return ChainedBlock(round=round_number, **values)


def chain_of(length: int, *, start: int = 1, members: int = 4) -> list[ChainedBlock]:
    """Blocks in successive rounds, each on the one before, with one batch each."""
    blocks: list[ChainedBlock] = []
    for number in range(start, start + length):
        parent = blocks[-1] if blocks else None
        blocks.append(block_on(parent, number, [batch(f"b{number}")], members=members))
    return blocks


def proposal(block: ChainedBlock, tc: TimeoutCertificate | None = None) -> Proposal:
    message: Proposal = signed(block.author, Proposal(block, tc))
    return message


def group_of(members: int, seed: int = 0, *, interval: int = 4, **options: Any) -> EngineGroup:
    """A group of HotStuff's engines, started: messages and records are encoded, invariants are watched."""
    settings = GroupSettings(options=HotStuffOptions(**options), interval=interval, thorough=True, invariants=True)
    return EngineGroup(SPEC, members, seed, settings=settings).start()


__all__ = ["START", "batch", "block_on", "chain_of", "checkpoint_at", "context_of", "genesis_of", "group_of", "signed"]
