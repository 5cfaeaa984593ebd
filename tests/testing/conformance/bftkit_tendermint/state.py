"""What one member knows, and how it survives a restart."""

from collections.abc import Iterator, Sequence

from bftkit import core
from bftkit.core import outputs
from bftkit.core.block import block_of, refs_digest, round_of

from .messages import Certified, Lock, Message, Proposal, Record, Vote, proposer

PROPOSE, PREVOTE, PRECOMMIT = range(3)
STEPS = {"proposal": PROPOSE, "prevote": PREVOTE, "precommit": PRECOMMIT}
ROUNDS = 8  # messages are kept for this many rounds before and after the current one


class Height:
    """One instance of Algorithm 1, with its message log."""

    def __init__(self, height: int, quorum: core.Quorum) -> None:
        self.height, self.round, self.step = height, 0, PROPOSE
        self.locked: Certified | None = None
        self.valid: Certified | None = None
        self.sent: dict[str, Proposal | Vote] = {}  # this member's latest of each kind
        self.proposals: dict[int, Proposal] = {}  # by round
        self.collector = core.CertificateCollector(quorum)
        self.quorums: dict[tuple[str, int], core.QuorumCertificate] = {}  # by kind and round
        self.values: dict[tuple[str, int], core.Refs] = {}  # those that came with a certificate
        self.reached = [(-1, PROPOSE)] * quorum.members  # the latest round and step of each member

    locked_round = property(lambda h: round_of(h.locked.certificate) if h.locked else -1)
    locked_value = property(lambda h: block_of(h.locked.certificate) if h.locked else None)
    valid_round = property(lambda h: round_of(h.valid.certificate) if h.valid else -1)

    def has_sent(self, kind: str) -> bool:
        return kind in self.sent and self.sent[kind].round == self.round

    def quorum_for(self, kind: str, round: int) -> bytes | None:
        return block_of(self.quorums[kind, round]) if (kind, round) in self.quorums else None

    def certified(self, kind: str) -> Iterator[Certified]:
        """Yield the quorums of one kind whose value is known."""
        for key, certificate in self.quorums.items():
            if key[0] == kind:
                refs = self.values.get(key) or (key[1] in self.proposals and self.proposals[key[1]].refs)
                if refs and refs_digest(refs) == block_of(certificate):
                    yield Certified(certificate, refs)

    def trim(self) -> None:
        """Forget old rounds, but not the polka that the current proposal may name."""
        low = self.round - ROUNDS
        self.collector.discard_before(low)
        self.proposals = {key: each for key, each in self.proposals.items() if key >= low}
        for key in [key for key in self.quorums if key[1] < low and key != ("prevote", self.valid_round)]:
            del self.quorums[key]
            self.values.pop(key, None)

    def records(self) -> Record:
        return (*self.sent.values(), *([Lock(self.locked)] if self.locked else []))


class State:
    """The heights above the stable checkpoint. Decided ones stay, because a restart may lose the latest commits."""

    def __init__(
        self,
        context: core.EngineContext,
        _: core.EpochStart,
        stable: core.CheckpointCertificate,
        saved: Sequence[Record],
    ) -> None:
        self.context, self.quorum = context, context.membership.quorum
        self.position = self.stable = stable.position
        self.heights: dict[int, Height] = {}
        self.pending = core.PendingBatches()  # offered to this member while it leads
        self.fetching: Proposal | None = None
        self.missing: set[core.BatchRef] = set()  # the batches of that proposal that have not arrived
        self.decided: Certified | None = None  # the latest decision
        self.timers: dict[str, tuple[int, int]] = {}  # the height and round for which each was set
        self.armed = False
        self.ahead = 0  # the highest position that another member has decided, by its own account
        self.out: list[outputs.EngineOutput] = []
        for each in (each for record in saved for each in record):
            self.apply(each)

    def at(self, height: int) -> Height:
        if height not in self.heights:
            self.heights[height] = Height(height, self.quorum)
        return self.heights[height]

    def leader(self, h: Height) -> int:
        return proposer(self.context, h.height, h.round)

    def apply(self, record: Proposal | Vote | Lock) -> None:
        """Change the durable state. A restart replays the records through this method."""
        if isinstance(record, Lock):
            h = self.at(record.polka.certificate.statement.position)
            h.locked = record.polka
            h.valid = h.valid or record.polka
        else:
            h, kind = self.at(record.height), record.statement().kind
            h.sent[kind] = record
            h.round, h.step = max((h.round, h.step), (record.round, STEPS[kind]))

    def publish(self, message: Proposal | Vote, *basis: Lock) -> None:
        """Broadcast a message once it is durable."""
        for each in (*basis, message):
            self.apply(each)
        self.out += [outputs.Persist((*basis, message)), outputs.Broadcast(message)]

    def broadcast(self, *messages: Message | None) -> None:
        self.out += [outputs.Broadcast(each) for each in messages if each]

    def log(self, h: Height, sender: int, message: Message, statement: core.Statement) -> None:
        """Add a message to the message log of its height."""
        key = kind, round = statement.kind, statement.view
        for member in message.certificate.signers if isinstance(message, Certified) else [sender]:
            h.reached[member] = max(h.reached[member], (round, STEPS[kind]))
        if isinstance(message, Certified):
            h.quorums[key], h.values[key] = message.certificate, message.refs
        elif abs(round - h.round) > ROUNDS:
            return
        elif isinstance(message, Proposal):
            h.proposals.setdefault(round, message)
        elif isinstance(result := h.collector.add(sender, message), core.EquivocationProof):
            self.out.append(outputs.ReportEquivocation(result))
        elif result:
            h.quorums.setdefault(key, result)

    def has_batches(self, h: Height, proposal: Proposal) -> bool:
        """Request the batches of a proposal, and return whether all of them are stored here."""
        if self.fetching != proposal:
            self.fetching, self.missing = proposal, {ref for ref in proposal.refs if not self.pending.holds(ref)}
            if self.missing and proposal.valid_round < 0:
                self.out.append(outputs.FetchBatches(proposal.refs, (self.leader(h),), self.leader(h)))
            elif self.missing:
                self.out.append(outputs.FetchBatches(proposal.refs, self.context.others, None, h.height))
        return not self.missing

    def advance(self, position: int, decided: Sequence[core.BatchRef]) -> None:
        """Continue after a decided position, and stop waiting for the decided batches."""
        self.position = max(self.position, position)
        for ref in decided:
            self.pending.discard(ref.digest)
