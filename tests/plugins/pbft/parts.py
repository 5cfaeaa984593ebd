"""What PBFT's tests make by hand: batches, contexts, signatures, checkpoints; and groups of its engines."""

from __future__ import annotations

from hashlib import sha256
from typing import Any

import msgspec

from bftkit.core.batch import BatchRef
from bftkit.core.certificate import QuorumCertificate
from bftkit.core.checkpoint import Checkpoint, CheckpointCertificate
from bftkit.core.engine import EngineContext
from bftkit.core.epoch import EngineLimits, EpochStart
from bftkit.core.ids import ZERO_DIGEST, canonical
from bftkit.core.statement import Statement
from bftkit.testing.engines import instance as group_instance
from bftkit.testing.engines.group import START, EngineGroup, GroupSettings
from bftkit_pbft.config import PbftOptions
from bftkit_pbft.engine import SPEC


def signature_of(signer: int, statement: Statement) -> bytes:
    """A tag that stands for a signature."""
    tag = sha256(b"%d" % signer + canonical(statement)).digest()
    return tag + tag


def signed(signer: int, message: Any) -> Any:
    return msgspec.structs.replace(message, signature=signature_of(signer, message.statement()))


def batch(name: str, origin: int = 0, *, size: int = 10) -> BatchRef:
    return BatchRef(sha256(name.encode()).digest(), origin, 1, size)


def context_of(
    own: int, members: int, *, interval: int = 4, powers: tuple[int, ...] | None = None, **options: Any
) -> EngineContext:
    membership = group_instance.membership_of(SPEC, members, powers)
    return EngineContext(own, membership, PbftOptions(**options), EngineLimits(checkpoint_interval=interval))


def genesis_of(context: EngineContext) -> EpochStart:
    interval = context.limits.checkpoint_interval
    return group_instance.genesis_of(SPEC, context.membership, context.options, interval)


def checkpoint_at(position: int, signers: list[int], members: int, root: bytes = ZERO_DIGEST) -> CheckpointCertificate:
    checkpoint = Checkpoint(position, position, root)
    statement = checkpoint.statement()
    votes = {signer: signature_of(signer, statement) for signer in signers}
    return CheckpointCertificate(checkpoint, QuorumCertificate.of(statement, votes, members))


def group_of(members: int, seed: int = 0, *, interval: int = 4, **options: Any) -> EngineGroup:
    """A group of PBFT's engines, started, whose messages and records are encoded."""
    settings = GroupSettings(options=PbftOptions(**options), interval=interval, thorough=True, invariants=True)
    return EngineGroup(SPEC, members, seed, settings=settings).start()


__all__ = ["START", "batch", "checkpoint_at", "context_of", "genesis_of", "group_of", "signature_of", "signed"]
