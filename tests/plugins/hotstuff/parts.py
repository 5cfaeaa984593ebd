"""What HotStuff's tests make by hand: payloads, contexts, certificates, blocks; and groups of its engines."""

from collections.abc import Sequence
from hashlib import sha256
from typing import Any

import msgspec

from bftkit.core.certificate import QuorumCertificate
from bftkit.core.chained_block import GENESIS_QC, VOTE_KIND, ChainedBlock, links_of, round_of
from bftkit.core.checkpoint import Checkpoint
from bftkit.core.engine import EngineContext
from bftkit.core.ids import ZERO_DIGEST, canonical
from bftkit.core.log import BlockRef, CommitProof
from bftkit.core.quorum import FaultModel, Quorum
from bftkit.core.statement import Statement
from bftkit.testing.engines import instance as group_instance
from bftkit.testing.engines.group import EngineGroup, GroupSettings
from bftkit_hotstuff.config import HotStuffOptions
from bftkit_hotstuff.engine import SPEC
from bftkit_hotstuff.messages import Proposal, TimeoutCertificate, TimeoutVote, timeout_statement
from bftkit_hotstuff.views import ROUNDS_PER_VIEW, view_of

RULES = ("jolteon", "three_chain")


def signature_of(signer: int, statement: Statement) -> bytes:
    """A tag that stands for a signature."""
    tag = sha256(b"%d" % signer + canonical(statement)).digest()
    return tag + tag


def signed(signer: int, message: Any) -> Any:
    return msgspec.structs.replace(message, signature=signature_of(signer, message.statement()))


def payload(name: str) -> BlockRef:
    return BlockRef(1, ZERO_DIGEST, sha256(name.encode()).digest())


def context_of(
    own: int, members: int, *, interval: int = 4, powers: tuple[int, ...] | None = None, **options: Any
) -> EngineContext:
    settings = GroupSettings(options=HotStuffOptions(**options), interval=interval, powers=powers)
    return group_instance.context_of(SPEC, members, own, settings)


def checkpoint_at(position: int, signers: Sequence[int] = (0, 1, 2), members: int = 4) -> Checkpoint:
    checkpoint = Checkpoint(position, position, ZERO_DIGEST)
    statement = checkpoint.statement()
    votes = {signer: signature_of(signer, statement) for signer in signers}
    return msgspec.structs.replace(checkpoint, certificate=QuorumCertificate.of(statement, votes, members))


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
    parent: ChainedBlock | None, round_number: int, content: BlockRef | None = None, *, members: int = 4, **fields: Any
) -> ChainedBlock:
    """A block of the round's leader, on a certified parent."""
    justify = qc_for(parent, members=members) if parent is not None else GENESIS_QC
    height = parent.height + 1 if parent is not None else 1
    values = {
        "author": view_of(round_number) % members,
        "payload": content,
        "justify": justify,
        "height": height,
        **fields,
    }
    return ChainedBlock(round=round_number, **values)


def chain_of(length: int, *, start: int = 1, members: int = 4) -> list[ChainedBlock]:
    """Blocks in successive rounds, each on the one before, with a payload each."""
    blocks: list[ChainedBlock] = []
    for number in range(start, start + length):
        parent = blocks[-1] if blocks else None
        blocks.append(block_on(parent, number, payload(f"b{number}"), members=members))
    return blocks


def proof_of(chain: Sequence[ChainedBlock], position: int, length: int = 2) -> CommitProof:
    """The proof that so many blocks of a chain commit a position."""
    blocks = chain[position - 1 : position - 1 + length]
    return CommitProof(qc_for(blocks[-1]), links_of([block.header() for block in reversed(blocks)]))


def proposal(block: ChainedBlock, tc: TimeoutCertificate | None = None) -> Proposal:
    message: Proposal = signed(block.author, Proposal(block, tc))
    return message


def group_of(members: int, seed: int = 0, *, interval: int = 4, **options: Any) -> EngineGroup:
    """A group of HotStuff's engines, started: messages and records are encoded, invariants are watched."""
    settings = GroupSettings(options=HotStuffOptions(**options), interval=interval, thorough=True, invariants=True)
    return EngineGroup(SPEC, members, seed, settings=settings).start()
