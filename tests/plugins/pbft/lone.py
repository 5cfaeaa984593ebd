"""One engine and hand-made messages of the others: for tests that quote the paper."""

from collections.abc import Iterable, Sequence
from typing import Any

from bftkit.core.certificate import QuorumCertificate
from bftkit.core.checkpoint import INITIAL_CHECKPOINT, Checkpoint
from bftkit.core.inputs import BlockOffered, BlockValidated, CheckpointStable, Received, SuspectLeader, TimerFired
from bftkit.core.log import BlockRef
from bftkit.core.outputs import Broadcast, Commit, Persist, Send, ValidateBlock
from bftkit.core.statement import SignedMessage, Statement
from bftkit_pbft.engine import SPEC, PbftEngine
from bftkit_pbft.messages import (
    CommitVote,
    NewView,
    Prepare,
    PreparedProof,
    PrePrepare,
    ViewChange,
    ViewChangeName,
    proposal_digest,
)
from bftkit_pbft.new_view import starting_point
from tests.plugins.pbft.parts import block, context_of, signature_of, signed


def prepared_at(view: int, position: int, block: BlockRef | None, members: int = 4, quorum: int = 3) -> PreparedProof:
    """A prepared certificate, signed by the lowest indices."""
    statement = Statement("prepare", view, position, proposal_digest(block))
    votes = {signer: signature_of(signer, statement) for signer in range(quorum)}
    return PreparedProof(QuorumCertificate.of(statement, votes, members), block)


def view_change(
    signer: int, view: int, *prepared: PreparedProof, checkpoint: Checkpoint = INITIAL_CHECKPOINT
) -> ViewChange:
    message: ViewChange = signed(signer, ViewChange(view, checkpoint, prepared))
    return message


def new_view(view: int, votes: dict[int, ViewChange], members: int = 4, **fields: Any) -> NewView:
    """The NEW-VIEW that a correct primary makes of these votes, with some fields changed."""
    _, proposals = starting_point(tuple(votes.values()))
    names = tuple(ViewChangeName(signer, votes[signer].statement().content) for signer in sorted(votes))
    values = {"votes": names, "proposals": proposals, **fields}
    message: NewView = signed(view % members, NewView(view, **values))
    return message


class Lone:
    """An engine that hears what the test says; its own broadcasts come back to it at once."""

    def __init__(self, own: int = 1, members: int = 4, *, records: Sequence[Any] = (), echo: bool = True,
                 checkpoint: Checkpoint = INITIAL_CHECKPOINT, **options: Any) -> None:  # fmt: skip
        self.own = own
        self.context = context_of(own, members, **options)
        self.engine = PbftEngine(self.context, checkpoint, records)
        self.state = self.engine.state
        self.now = 0
        self.echo = echo
        self.accepted: set[BlockRef] = set()
        self.requested: dict[int, BlockRef] = {}
        self.outputs: list[Any] = []
        self.records = list(records)
        self.take(self.engine.start(0))

    def take(self, outputs: Iterable[Any]) -> list[Any]:
        """Note outputs, send own broadcasts back, and answer the requests for accepted blocks."""
        outputs = list(outputs)
        self.outputs += outputs
        for output in outputs:
            if isinstance(output, Persist):
                self.records.append(output.record)
            if isinstance(output, Broadcast) and self.echo:
                message = output.message
                if isinstance(message, SignedMessage):
                    message = signed(self.own, message)
                outputs = outputs + self.step(Received(self.now, self.own, message))
            if isinstance(output, ValidateBlock):
                self.requested[output.position] = output.block
                if output.block in self.accepted:
                    outputs = outputs + self.have(output.block)
        return outputs

    def step(self, event: Any) -> list[Any]:
        """Pass an input on. As the host does, close the requests of an old view, and compact at a checkpoint."""
        view, outputs = self.engine.view, self.engine.step(event)
        if self.engine.view != view:
            self.requested.clear()
        outputs = self.take(outputs)
        if isinstance(event, CheckpointStable):
            self.records = [self.engine.compact()]
        return outputs

    def hear(self, sender: int, message: Any) -> list[Any]:
        """Take a message of a member, signed here unless it is signed already."""
        if isinstance(message, SignedMessage) and not getattr(message, "signature", b""):
            message = signed(sender, message)
        assert SPEC.check(self.context, sender, message) is None, SPEC.check(self.context, sender, message)
        for claim in SPEC.claims(sender, message):
            assert claim.signature == signature_of(claim.signer, claim.statement)
        return self.step(Received(self.now, sender, message))

    def fire(self, timer: str, after: int = 0) -> list[Any]:
        self.now += after
        return self.step(TimerFired(self.now, timer))

    def have(self, *blocks: BlockRef) -> list[Any]:
        """Let the host accept blocks. It reports them only in answer to a request, now or later."""
        self.accepted.update(blocks)
        answered = [one for one in blocks if one in self.requested.values()]
        self.requested = {position: one for position, one in self.requested.items() if one not in blocks}
        return [output for one in answered for output in self.step(BlockValidated(self.now, one))]

    def offer(self, *blocks: BlockRef) -> list[Any]:
        """Give new blocks to the engine, which must be the leader."""
        assert self.engine.leader == self.own
        return [output for one in blocks for output in self.step(BlockOffered(self.now, one))]

    def suspect(self) -> list[Any]:
        """Let the host suspect the primary, which it does only if the engine names one."""
        return [] if self.engine.leader is None else self.step(SuspectLeader(self.now))

    def order(self, position: int, block: BlockRef, view: int = 0) -> list[Any]:
        """Let all members vote for a proposal until it is decided."""
        members = self.context.members
        digest = proposal_digest(block)
        out = self.have(block)
        if view % members == self.own and position == self.state.next_position:
            out += self.offer(block)
        elif view % members != self.own:
            out += self.hear(view % members, PrePrepare(view, position, block))
        others = [index for index in range(members) if index != self.own]
        for index in others:
            out += self.hear(index, Prepare(view, position, digest))
        for index in others:
            out += self.hear(index, CommitVote(view, position, digest))
        return out


def sent(outputs: Iterable[Any], kind: type) -> list[Any]:
    """The messages of a type among outputs, broadcast or sent."""
    return [
        output.message
        for output in outputs
        if isinstance(output, Broadcast | Send) and isinstance(output.message, kind)
    ]


def requests(outputs: Iterable[Any]) -> list[ValidateBlock]:
    return [output for output in outputs if isinstance(output, ValidateBlock)]


def commits(outputs: Iterable[Any]) -> list[int]:
    return [output.position for output in outputs if isinstance(output, Commit)]


def index_of(outputs: Sequence[Any], kind: type, inner: type) -> int:
    """Where the first output of a type with such a content stands."""
    for index, output in enumerate(outputs):
        content = getattr(output, "message", getattr(output, "record", None))
        if isinstance(output, kind) and isinstance(content, inner):
            return index
    raise AssertionError(f"no {kind.__name__} of a {inner.__name__} in {outputs}")


__all__ = [
    "Lone",
    "block",
    "commits",
    "index_of",
    "new_view",
    "prepared_at",
    "requests",
    "sent",
    "signed",
    "view_change",
]
