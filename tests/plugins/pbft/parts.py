"""What PBFT's tests make by hand: blocks, contexts, signatures, checkpoints; and groups of its engines."""

from hashlib import sha256
from typing import Any

import msgspec

from bftkit.core.certificate import QuorumCertificate
from bftkit.core.checkpoint import Checkpoint
from bftkit.core.engine import EngineContext
from bftkit.core.ids import ZERO_DIGEST, canonical
from bftkit.core.log import BlockRef
from bftkit.core.statement import Statement
from bftkit.testing.engines import instance as group_instance
from bftkit.testing.engines.group import EngineGroup, GroupSettings
from bftkit_pbft.config import PbftOptions
from bftkit_pbft.engine import SPEC


def signature_of(signer: int, statement: Statement) -> bytes:
    """A tag that stands for a signature."""
    tag = sha256(b"%d" % signer + canonical(statement)).digest()
    return tag + tag


def signed(signer: int, message: Any) -> Any:
    return msgspec.structs.replace(message, signature=signature_of(signer, message.statement()))


def block(name: str, *, height: int = 1) -> BlockRef:
    return BlockRef(height, ZERO_DIGEST, sha256(name.encode()).digest())


def context_of(
    own: int, members: int, *, interval: int = 4, powers: tuple[int, ...] | None = None, **options: Any
) -> EngineContext:
    return group_instance.context_of(SPEC, members, own, GroupSettings(PbftOptions(**options), interval, powers=powers))


def checkpoint_at(position: int, signers: list[int], members: int, root: bytes = ZERO_DIGEST) -> Checkpoint:
    statement = Checkpoint(position, position, root).statement()
    votes = {signer: signature_of(signer, statement) for signer in signers}
    return Checkpoint(position, position, root, QuorumCertificate.of(statement, votes, members))


def group_of(members: int, seed: int = 0, *, interval: int = 4, **options: Any) -> EngineGroup:
    """A group of PBFT's engines, started, whose messages and records are encoded."""
    settings = GroupSettings(options=PbftOptions(**options), interval=interval, thorough=True, invariants=True)
    return EngineGroup(SPEC, members, seed, settings=settings).start()
