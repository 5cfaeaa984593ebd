"""One member of six, and hand-made messages of the others. Member v - 1 leads view v."""

from msgspec.structs import replace

from bftkit.core.certificate import QuorumCertificate
from bftkit.core.chained_block import GENESIS_QC, ChainedBlock
from bftkit.core.checkpoint import INITIAL_CHECKPOINT
from bftkit.core.engine import EngineContext
from bftkit.core.inputs import BlockOffered, BlockValidated, Received, SuspectLeader, TimerFired
from bftkit.core.log import BlockRef
from bftkit.core.outputs import Broadcast, Commit, Persist, Send, ValidateBlock
from bftkit.core.statement import SignedMessage
from bftkit.plugins import load_engine
from bftkit.testing.rotation import RoundRobin
from bftkit_minimmit.messages import Certified, Nullify, Proposal, Vote

SIGNATURE = bytes(64)


def payload(name):
    return BlockRef(1, bytes(32), name.encode().ljust(32))


def block(view, name="a", parent=None):
    justify, height = (GENESIS_QC, 1) if parent is None else (notarization(parent), parent.height + 1)
    return ChainedBlock(view, height, (view - 1) % 6, payload(name) if name else None, justify)


def vote_for(voted):
    return Vote(voted.round, voted.header().id)


def certificate(vote, signers):
    return QuorumCertificate.of(vote.statement(), dict.fromkeys(signers, SIGNATURE), 6)


def notarization(voted, signers=(0, 1, 2)):
    return certificate(vote_for(voted), signers)


class Lone:
    """An engine whose host accepts every payload that is not `refused`, and returns its own messages at once."""

    def __init__(self, own=5, records=(), powers=6):
        self.spec = load_engine("minimmit")
        quorum = self.spec.quorum(powers)
        self.context = EngineContext(own, quorum, self.spec.options_type(), RoundRobin(quorum.members), 4)
        self.engine = self.spec.build(self.context, INITIAL_CHECKPOINT, records)
        self.records, self.refused, self.outputs, self.now = list(records), set(), [], 0
        self.engine.start(0)

    def step(self, event):
        for output in self.engine.step(event):
            self.outputs.append(output)
            match output:
                case Persist(record):
                    self.records.append(record)
                case Broadcast(message):
                    self.hear(message, self.context.own)
                case ValidateBlock(_, asked) if asked not in self.refused:
                    self.step(BlockValidated(self.now, asked))

    def hear(self, message, *senders):
        if isinstance(message, SignedMessage):
            message = replace(message, signature=SIGNATURE)
        for sender in senders:
            assert self.spec.check(self.context, sender, message) is None
            self.step(Received(self.now, sender, message))

    def see(self, proposed):
        self.hear(Proposal(proposed), proposed.author)

    def learn(self, learned):
        self.hear(Certified(learned), 0)

    def skip(self, *views):
        for view in views:
            self.learn(certificate(Nullify(view), (0, 1, 2)))

    def offer(self, name):
        self.step(BlockOffered(self.now, payload(name)))

    def suspect(self):
        self.step(SuspectLeader(self.now))

    def wait(self, duration_ms=500):
        self.now += duration_ms
        self.step(TimerFired(self.now, "repeat"))

    def restarted(self, *, compacts=False):
        return Lone(self.context.own, [self.engine.compact()] if compacts else self.records)

    def sent(self, kind):
        """Return the different messages of a kind, in the order in which they were first sent."""
        messages = [each.message for each in self.outputs if isinstance(each, Send | Broadcast)]
        return list(dict.fromkeys(each for each in messages if isinstance(each, kind)))

    @property
    def committed(self):
        return [each.block for each in self.outputs if isinstance(each, Commit)]
