"""Byzantine validators: correct machines whose outgoing messages are replaced.

Twins need no behaviour, and the network replays other nodes' messages in a Byzantine node's name.
"""

from collections.abc import Callable
from random import Random
from typing import Any

from msgspec.structs import replace

from bftkit.chain.formats.block import Block, FinalBlock, body_hashes, proposal_bytes
from bftkit.chain.formats.messages import (
    Acknowledgement,
    Blocks,
    Certified,
    Changes,
    EngineMessage,
    EpochMessage,
    Extended,
    Message,
    Piece,
    Proposal,
    SnapshotOffer,
    Status,
    Transactions,
    Vote,
)
from bftkit.chain.formats.shards import Shard
from bftkit.chain.formats.validator_set import ValidatorSet
from bftkit.chain.protocol.machine import Machine
from bftkit.core.ids import DECODE_ERRORS, canonical
from bftkit.core.statement import SignedMessage, statement_bytes
from bftkit.errors import MalformedMessage
from bftkit.testing.adversary.mutation import mutations, with_value
from bftkit.testing.simulator.checks import INVALID

Behaviour = Callable[[Machine, Random, Message], list[Any]]
"""Returns what a Byzantine node sends to one peer in place of a message."""

FLOOD = 12
"""Number of versions of each proposal that a flooding validator sends."""

_WITHHELD = Proposal, Shard, Vote, Extended, Certified, Blocks, Piece, Acknowledgement


def signature_of(machine: Machine, data: bytes) -> bytes:
    """Sign any bytes with the key of a Byzantine validator, which is in its process."""
    signature = machine.context.signing.signature(data)
    assert signature is not None
    return signature


def signed(machine: Machine, block: Block) -> Proposal:
    """Return a proposal for a changed block, with matching hashes and a valid signature."""
    hashes = body_hashes(block.payload, block.last_certificate, block.evidence, block.swap_requests)
    block = replace(block, header=replace(block.header, piece_hashes=hashes[0], consensus_hash=hashes[1]))
    context = machine.context
    return Proposal(
        block, signature_of(machine, proposal_bytes(context.settings.genesis.hash, block.height, block.hash))
    )


def _is_own(machine: Machine, message: Message) -> bool:
    return isinstance(message, Proposal) and message.block.proposer == machine.context.settings.key


def equivocate(machine: Machine, random: Random, message: Any) -> list[Any]:
    """Send peers different blocks, some of them invalid, and different votes."""
    if _is_own(machine, message):
        payload = random.choice((message.block.payload, b"one", b"other", INVALID))
        return [signed(machine, replace(message.block, payload=payload))]
    if isinstance(message, Vote) and random.random() < 0.5:
        blocks = [*(machine.proposals.candidates if machine.proposals else ()), bytes(32)]
        other = replace(message.result, block_hash=random.choice(blocks))
        return [Vote(other, signature_of(machine, other.signed_bytes()))]
    return [message]


def flood(machine: Machine, random: Random, message: Any) -> list[Any]:
    """Send many valid versions of each proposal, and unpaced transactions."""
    if _is_own(machine, message):
        return [message, *(signed(machine, replace(message.block, payload=random.randbytes(8))) for _ in range(FLOOD))]
    if isinstance(message, Status):
        junk = tuple(random.choice((INVALID, b"junk")) + b" %d" % random.getrandbits(32) for _ in range(FLOOD))
        return [message, *[Transactions(0, junk)] * 2]
    return [message]


def withhold(machine: Machine, random: Random, message: Any) -> list[Any]:
    """Run the engine and claim progress, but send most peers no block, finality vote, piece or acknowledgement."""
    return [] if isinstance(message, _WITHHELD) and random.random() < 0.8 else [message]


def forge_history(machine: Machine, random: Random, message: Any) -> list[Any]:
    """Claim to be ahead or to have pruned, and answer with blocks that are changed, or certified by this key alone."""
    if isinstance(message, Status):
        height = message.height + random.choice((0, 1, 2, 1_000))
        return [replace(message, height=height, first_block=random.choice((message.first_block, height)))]
    if isinstance(message, Piece):
        return [replace(message, data=message.data[::-1])]
    if isinstance(message, Changes):
        alone = ValidatorSet.of({machine.context.settings.key: 1})
        forged = [
            (at, replace(each, result=replace(each.result, next_validators=alone))) for at, each in message.changes
        ]
        return [replace(message, changes=random.choice((tuple(forged), message.changes[1:])))]
    if isinstance(message, SnapshotOffer):
        return [random.choice((message, replace(message, size=1 << 40), replace(message, state=message.state[:-1])))]
    if not isinstance(message, Blocks):
        return [message]
    block, certificate = message.blocks[0].block, message.blocks[0].certificate
    changed = replace(block, payload=INVALID)
    other, context = signed(machine, changed).block, machine.context
    result = replace(certificate.result, block_hash=other.hash)
    vote = context.settings.key, signature_of(machine, result.signed_bytes())
    forgeries = (
        FinalBlock(changed, certificate),
        FinalBlock(other, certificate),
        FinalBlock(other, replace(certificate, result=result)),
        FinalBlock(other, replace(certificate, result=result, votes=(vote,))),
        FinalBlock(other, replace(certificate, result=result, votes=(vote,) * len(certificate.votes))),
    )
    return [Blocks((random.choice(forgeries),))]


def _mutated(message: Any, random: Random) -> Any:
    return with_value(message, *random.choice(mutations(message)))


def mutate(machine: Machine, random: Random, message: Any) -> list[Any]:
    """Change one field of some of the chain's own messages, and sign a changed proposal again."""
    if isinstance(message, EpochMessage) or random.random() < 0.5:
        return [message]
    changed = _mutated(message, random)
    if _is_own(machine, message) and changed.block != message.block:
        try:
            return [signed(machine, changed.block)]
        except (*DECODE_ERRORS, AttributeError, OverflowError, TypeError):
            return [changed]  # it is too malformed to be signed
    return [changed]


def mutate_engine(machine: Machine, random: Random, message: Any) -> list[Any]:
    """Change one field of some of the messages between engines, and sign them again."""
    ordering = machine.ordering
    if not isinstance(message, EpochMessage) or ordering is None or random.random() < 0.7:
        return [message]
    if not isinstance(message, EngineMessage) or message.epoch != ordering.epoch:
        return [_mutated(message, random)]
    data = message.data  # a mutation may have driven a crash-tolerant engine's own numbers out of bounds
    try:
        data = canonical(_mutated(ordering.codec.decode(data), random))
        inner = ordering.codec.decode(data)
    except MalformedMessage:
        return [replace(message, data=data)]
    if isinstance(inner, SignedMessage):
        signature = signature_of(machine, statement_bytes(ordering.domain, inner.statement()))
        inner = with_value(inner, ("signature",), signature)
    return [replace(message, data=canonical(inner))]


BEHAVIOURS: dict[str, Behaviour] = {
    "equivocates": equivocate,
    "floods": flood,
    "withholds": withhold,
    "forges history": forge_history,
    "mutates": mutate,
    "mutates the engine's messages": mutate_engine,
}
"""The behaviours by name."""
