"""What a worker does with one item of a job: it checks a transaction, or verifies the signatures in a message."""

from collections.abc import Callable, Iterator
from contextlib import suppress
from itertools import islice
from typing import Any

from bftkit.chain.formats.block import Certificate, proposal_bytes
from bftkit.chain.formats.messages import CODEC, Blocks, Certified, EngineMessage, Proposal, Vote, has_type
from bftkit.chain.protocol.epoch.ordering import codec_of
from bftkit.chain.protocol.events import Received, Scope
from bftkit.chain.protocol.mempool.check import run_check
from bftkit.core.engine import EngineSpec
from bftkit.core.statement import SignedBytes, VerifySignature, statement_bytes

MIN_ITEMS = 8
"""The fewest signed items that are worth a round trip to a worker."""

# A worker verifies what the machine might discard unseen, so these bound the time that a hostile peer takes there.
_CLAIMS_PER_VALIDATOR = 2
_CLAIMS_IN_BLOCKS = 1_024


def run_task(
    find_engine: Callable[[str], EngineSpec],
    verify: VerifySignature,
    check: Callable[[bytes], Any],
    scope: Scope,
    task: Received | bytes | None,
) -> Any:
    """Return the verdict on a transaction, or the signatures of a message up to the first invalid one."""
    if isinstance(task, bytes):
        return run_check(check, task)
    valid: list[SignedBytes] = []
    if task is None:
        return valid
    most = _CLAIMS_IN_BLOCKS if has_type(task.data, Blocks) else _CLAIMS_PER_VALIDATOR * len(scope.keys)
    with suppress(Exception):  # the machine meets the same fault, and reports it
        for claim in islice(_claims(find_engine, scope, task), most):
            if not verify(*claim):
                break
            valid.append(claim)
    return valid


def _claims(find_engine: Callable[[str], EngineSpec], scope: Scope, task: Received) -> Iterator[SignedBytes]:
    match CODEC.decode(task.data):
        case Vote() as vote:
            yield task.peer, vote.result.signed_bytes(), vote.signature
        case Certified() as certified:
            yield from _votes_in(certified.certificate)
        case Proposal(block=block, signature=signature) if block.height > scope.height:
            yield block.proposer, proposal_bytes(scope.genesis_hash, block.height, block.hash), signature
            yield from _votes_in(block.last_certificate)
        case Blocks(blocks=blocks):
            for final in blocks:
                yield from _votes_in(final.certificate)
        case EngineMessage(epoch=scope.epoch, data=data):
            spec = find_engine(scope.engine)
            sender = scope.keys.index(task.peer)
            for signer, statement, signature in spec.claims(sender, codec_of(spec.messages).decode(data)):
                yield scope.keys[signer], statement_bytes(scope.domain, statement), signature


def _votes_in(certificate: Certificate) -> Iterator[SignedBytes]:
    data = certificate.result.signed_bytes()
    return ((key, data, signature) for key, signature in certificate.votes)
