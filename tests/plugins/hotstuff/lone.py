"""One engine and hand-made messages of the others: for tests that quote the paper."""

from collections.abc import Iterable, Sequence
from typing import Any

from bftkit.core.chained_block import ChainedBlock
from bftkit.core.checkpoint import INITIAL_CHECKPOINT, Checkpoint
from bftkit.core.inputs import (
    BlockOffered,
    BlockValidated,
    CaughtUp,
    CheckpointStable,
    Received,
    SuspectLeader,
    TimerFired,
)
from bftkit.core.log import BlockRef
from bftkit.core.outputs import Broadcast, Commit, Persist, Send, ValidateBlock
from bftkit.core.statement import SignedMessage
from bftkit_hotstuff.engine import SPEC, build
from bftkit_hotstuff.messages import Certificates, TimeoutCertificate, Vote
from tests.plugins.hotstuff.parts import checkpoint_at, context_of, proof_of, proposal, qc_for, signature_of, signed


class Lone:
    """An engine that hears what the test says; what it says to itself comes back to it at once."""

    def __init__(self, own: int = 3, members: int = 4, *, records: Sequence[Any] = (),
                 checkpoint: Checkpoint = INITIAL_CHECKPOINT, **options: Any) -> None:  # fmt: skip
        self.own = own
        self.context = context_of(own, members, **options)
        self.engine = build(self.context, checkpoint, records)
        self.checkpoint = checkpoint
        self.state = self.engine.state
        self.now = 0
        self.outputs: list[Any] = []
        self.records = list(records)
        self.stored: set[BlockRef] = set()
        self.take(self.engine.start(0))

    def take(self, outputs: Iterable[Any]) -> list[Any]:
        """Note outputs, send back what is for itself, and answer requests to validate stored payloads."""
        outputs = list(outputs)
        self.outputs += outputs
        for output in outputs:
            if isinstance(output, Persist):
                self.records.append(output.record)
            if isinstance(output, Broadcast) or (isinstance(output, Send) and output.to == self.own):
                message = output.message
                if isinstance(message, SignedMessage) and not message.signature:
                    message = signed(self.own, message)
                outputs = outputs + self.step(Received(self.now, self.own, message))
            if isinstance(output, ValidateBlock) and output.block in self.stored:
                outputs = outputs + self.answer(output.block)
        return outputs

    def step(self, event: Any) -> list[Any]:
        return self.take(self.engine.step(event))

    def hear(self, sender: int, message: Any) -> list[Any]:
        """Take a message of a member, signed here unless it is signed already."""
        if isinstance(message, SignedMessage) and not getattr(message, "signature", b""):
            message = signed(sender, message)
        assert SPEC.check(self.context, sender, message) is None, SPEC.check(self.context, sender, message)
        for claim in SPEC.claims(sender, message):
            assert claim.signature == signature_of(claim.signer, claim.statement)
        return self.step(Received(self.now, sender, message))

    def see(self, block: ChainedBlock, tc: TimeoutCertificate | None = None) -> list[Any]:
        """Hear a block proposed by its author."""
        return self.hear(block.author, proposal(block, tc))

    def certify(self, block: ChainedBlock) -> list[Any]:
        """Hear that a block is certified."""
        return self.hear(
            (self.own + 1) % self.context.members,
            Certificates(qc_for(block, members=self.context.members), None),
        )

    def votes_of(self, senders: Iterable[int], block: ChainedBlock) -> list[Any]:
        """Hear votes for a block."""
        return [one for sender in senders for one in self.hear(sender, Vote(block.round, block.header().id))]

    def fire(self, timer: str, after: int = 0) -> list[Any]:
        self.now += after
        return self.step(TimerFired(self.now, timer))

    def store(self, *payloads: BlockRef) -> None:
        """Let the host answer later requests to validate these payloads at once."""
        self.stored.update(payloads)

    def answer(self, payload: BlockRef) -> list[Any]:
        """Hear from the host that a payload is valid."""
        return self.step(BlockValidated(self.now, payload))

    def offer(self, *payloads: BlockRef) -> list[Any]:
        """Hear from the host that these payloads are to be proposed."""
        return [output for payload in payloads for output in self.step(BlockOffered(self.now, payload))]

    def suspect(self) -> list[Any]:
        """Hear from the host that the current leader is overdue."""
        return self.step(SuspectLeader(self.now))

    def catch_up(self, chain: Sequence[ChainedBlock], position: int) -> list[Any]:
        """Hear from the host that it has the log up to a position of a chain."""
        return self.step(CaughtUp(self.now, position, proof_of(chain, position, self.context.options.chain_length)))

    def stabilize(self, position: int) -> list[Any]:
        """Hear from the host that the checkpoint at a position is stable."""
        self.checkpoint = checkpoint_at(position)
        return self.step(CheckpointStable(self.now, self.checkpoint))

    def compact(self) -> Lone:
        """Replace the records with one."""
        self.records = [self.engine.compact()]
        return self

    def again(self) -> Lone:
        """The same replica after a crash."""
        options = {name: getattr(self.context.options, name) for name in self.context.options.__struct_fields__}
        members = self.context.members
        restarted = Lone(self.own, members, records=self.records, checkpoint=self.checkpoint, **options)
        restarted.stored = set(self.stored)
        return restarted


def sent(outputs: Iterable[Any], kind: type) -> list[Any]:
    """The messages of a type among outputs, broadcast or sent."""
    return [
        output.message
        for output in outputs
        if isinstance(output, Broadcast | Send) and isinstance(output.message, kind)
    ]


def receivers(outputs: Iterable[Any], kind: type) -> list[int | None]:
    """The receivers of messages of a type; None for a broadcast."""
    return [
        output.to if isinstance(output, Send) else None
        for output in outputs
        if isinstance(output, Broadcast | Send) and isinstance(output.message, kind)
    ]


def commits(outputs: Iterable[Any]) -> list[int]:
    return [output.position for output in outputs if isinstance(output, Commit)]


def index_of(outputs: Sequence[Any], kind: type, inner: type) -> int:
    """Where the first output of a type with such a content stands."""
    for index, output in enumerate(outputs):
        content = getattr(output, "message", getattr(output, "record", None))
        if isinstance(output, kind) and isinstance(content, inner):
            return index
    raise AssertionError(f"no {kind.__name__} of a {inner.__name__} in {outputs}")
