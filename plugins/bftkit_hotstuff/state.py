"""Everything that a HotStuff replica keeps in memory, and the invariants that each handler maintains.

* `round` is one more than the round of the newest of `high_qc` and `tc`: only certificates advance it, never a clock.
* `voted_round` never falls, also across restarts. A replica neither votes nor proposes in that round or below. A
  timeout raises it, so no vote follows a TIMEOUT in the same round.
* `high_qc` never falls. It is at least as new as the QC in any block that this replica voted for, and in any TIMEOUT
  that it sent.
* `tree.committed` rises by one with each `Commit`, or jumps with `CaughtUp`.
* A batch that is here and not committed stays in `pending`, also while a block contains it: so an orphaned block loses
  no batch.
"""

from dataclasses import dataclass, field

import msgspec

from bftkit.core.batch import BatchRef
from bftkit.core.batch_queue import PendingBatches
from bftkit.core.certificate import QuorumCertificate
from bftkit.core.checkpoint import CheckpointCertificate
from bftkit.core.engine import EngineContext
from bftkit.core.ids import ReplicaIndex
from bftkit.core.outputs import EngineOutput, ReportEquivocation
from bftkit.core.quorum import Quorum
from bftkit.core.timers import TimerState
from bftkit.core.votes import Evidence
from bftkit_hotstuff.block_tree import BlockNode, BlockTree
from bftkit_hotstuff.certificates import Votes
from bftkit_hotstuff.config import HotStuffOptions
from bftkit_hotstuff.messages import (
    GENESIS_QC,
    LeaderRecord,
    Proposal,
    TimedOutRound,
    Timeout,
    TimeoutCertificate,
    Vote,
    block_of,
    first_certificate,
    round_of,
)
from bftkit_hotstuff.slow_leaders import SlowLeaderTracker
from bftkit_hotstuff.validation import window_length

LONG_AGO_MS = 1 << 40
"""Longer than any delay: a time that far in the past means "never"."""

REPORTS_KEPT = 64
"""Reported equivocations that are remembered, so that each is reported once."""

BLOCKS_PER_DOUBLING = 32
"""The timeout doubles with every so many certified blocks that wait for a commit."""


@dataclass(slots=True)
class TrackedBatch:
    """A batch that is here and not committed. This replica sees to it that a leader proposes it."""

    ref: BatchRef
    arrived: int
    offered: int = 0
    """Bit mask of the members that this replica has forwarded it to."""

    def offer_to(self, member: ReplicaIndex) -> bool:
        """Record that the batch is forwarded to a member; return False if it was before."""
        before, self.offered = self.offered, self.offered | 1 << member
        return self.offered != before


@dataclass(slots=True)
class Wanted:
    """A certified block that is missing here."""

    sources: list[ReplicaIndex]
    """Members to ask, the block's voters first."""
    asked: int = 0


@dataclass(slots=True)
class State(TimerState):
    """All variables of one replica in one epoch."""

    context: EngineContext
    options: HotStuffOptions
    chain_length: int
    """Certified blocks in consecutive rounds that commit the lowest of them."""
    quorum: Quorum
    stable: CheckpointCertificate
    tree: BlockTree
    pending: PendingBatches
    """Batches that are here and not committed."""
    timeouts: list[Timeout | None]
    """For each member, its TIMEOUT for the highest round."""
    resent_at: list[int]
    """For each member, when it was last sent something again on request."""
    slow_leaders: SlowLeaderTracker
    """Leaders that this replica does not wait for, since they were slow before."""
    history: list[LeaderRecord] = field(default_factory=list)
    """The latest committed blocks, from which leaders are elected: without a gap up to `tree.committed`, or empty."""

    round: int = 1
    entered_at: int = 0
    """When this round was entered."""
    voted_round: int = 0
    """The highest round in which this replica voted or timed out."""
    voted_block: bytes = b""
    """Id of the block that it voted for last."""
    voted_tc: TimeoutCertificate | None = None
    """The TC in that block's proposal, kept to send the proposal again."""
    timed_out: TimedOutRound | None = None
    """The last round that timed out here, with what the TIMEOUT says."""
    own_timeout: Timeout | None = None
    """That TIMEOUT with its signature, once it has come back."""
    timeout_sent_for: int = 0
    """The last round whose TIMEOUT was sent since this process started."""
    high_qc: QuorumCertificate = GENESIS_QC
    """The newest known QC (qc_high in the paper)."""
    undecided: QuorumCertificate | None = None
    """The newest QC, if its branch is all here and commits nothing: `decide` need not look again."""
    tc: TimeoutCertificate | None = None
    """The newest TC, unless the newest QC is newer."""
    lock: QuorumCertificate | None = None
    """QC of the locked block; always None under Jolteon's rules."""
    proposal: BlockNode | None = None
    """This round's block, if it is here."""
    rivals: dict[ReplicaIndex, Proposal] = field(default_factory=dict)
    """Proposals of other authors in this round, kept while a missing parent hides who leads it."""
    votes: dict[int, Votes] = field(default_factory=dict)
    """Votes by round, for the last round and the next few."""
    unannounced: bool = False
    """Whether this replica formed `high_qc` itself and has not sent it to any other."""
    accused: dict[tuple[ReplicaIndex, str, int], None] = field(default_factory=dict)
    """Signer, kind and round of the latest equivocations that were reported."""
    tracked: dict[bytes, TrackedBatch] = field(default_factory=dict)
    """All pending batches, in order of arrival."""
    wanted: dict[bytes, Wanted] = field(default_factory=dict)
    """Certified blocks that are being fetched, by id."""
    relays: dict[tuple[ReplicaIndex, ReplicaIndex], int] = field(default_factory=dict)
    """For an author and a member that lacked its newest block: until when that member gets the author's messages."""
    failures: int = 0
    """Rounds since the last commit that timed out after their full time."""
    grace_ms: int | None = None
    """If this round has a slow leader: the time that it gets instead of the timeout."""
    elected: ReplicaIndex | None = None
    """The leader that was computed last, if it was known."""
    elected_for: tuple[bytes, int, int] = (b"", 0, 0)
    """The certified block, the round and the committed height for which it was computed."""
    away: tuple[ReplicaIndex, ...] = ()
    """Members that have said that they stop, and are not back."""
    stopped: tuple[ReplicaIndex, ...] = ()
    """Those of them that are not connected."""
    connected: tuple[ReplicaIndex, ...] = ()
    """The other members that have a connection to this one."""
    repeated_to: set[ReplicaIndex] = field(default_factory=set)
    """Members that have connected in this round, and were sent its messages again."""
    given_up: int = 0
    """The last round that timed out here at once, because members were away."""
    skipped_rounds: int = 0
    """Rounds since the last commit that timed out early, because their leaders were away, or slow before."""
    waiting_since: int | None = None
    """When the round's timeout began to run; None while there is nothing to wait for."""
    retransmissions: int = 0
    """How often this round's messages were sent again."""
    settled: int = 0
    """A height up to which f + 1 correct members are known to have committed."""
    behind_reported_at: int = -LONG_AGO_MS
    """When this replica last asked to catch up."""

    def report_equivocation(self, evidence: Evidence, out: list[EngineOutput]) -> None:
        """Report a member that signed two statements for one slot, once for each kind and round."""
        key = (evidence.signer, evidence.first.kind, evidence.first.view)
        if key in self.accused:
            return
        self.accused[key] = None
        if len(self.accused) > REPORTS_KEPT:
            del self.accused[next(iter(self.accused))]
        out.append(ReportEquivocation(evidence))

    # --- Names of the paper ---

    @property
    def own(self) -> ReplicaIndex:
        """Return this replica's index."""
        return self.context.own

    @property
    def committed(self) -> int:
        """Return the height up to which everything is committed."""
        return self.tree.committed

    @property
    def vote_limit(self) -> int:
        """Return the last height at which a block with batches may get a vote."""
        return self.tree.low + window_length(self.context)

    @property
    def is_left_behind(self) -> bool:
        """Return whether the group has passed this replica's window.

        It then commits nothing, votes for no other member's block, and does not time out: only a stable checkpoint
        discards the records of those, and none comes while its application hangs.
        """
        return self.settled > self.vote_limit

    @property
    def branch_limit(self) -> int:
        """Return the last height at which any block may get a vote: a proof of its commit reaches no further."""
        return self.tree.committed + MAX_LINKS

    @property
    def longest_branch(self) -> int:
        """Return how far a certified block may stand above the committed height of its voters; see `may_vote`."""
        return max(window_length(self.context), MAX_LINKS)

    def relays_to(self, peer: ReplicaIndex, author: ReplicaIndex) -> bool:
        """Return whether a member has lately lacked a proposal of this author, as if their link were cut."""
        return self.relays.get((author, peer), 0) > self.now

    def vote_for(self, node: BlockNode) -> Vote:
        """Return the vote for a block, signed later by the replica that hosts the engine."""
        vote = Vote(node.round, node.id)
        share = self.options.scheme.share(self.context, vote.statement())
        return msgspec.structs.replace(vote, share=share) if share else vote

    @property
    def entry_tc(self) -> TimeoutCertificate | None:
        """Return the TC that shows why this round has begun; None if the newest QC shows it."""
        return None if self.round == round_of(self.high_qc) + 1 else self.tc

    @property
    def is_skipping_leader(self) -> bool:
        """Return whether this round has a slow leader, and so less time."""
        return self.grace_ms is not None

    @property
    def has_timed_out(self) -> bool:
        """Return whether this round has timed out here."""
        return self.timed_out is not None and self.timed_out.round == self.round

    @property
    def others(self) -> tuple[ReplicaIndex, ...]:
        """List the other members, beginning behind the own index."""
        members = self.quorum.members
        return tuple((self.own + step) % members for step in range(1, members))

    @property
    def timeout_ms(self) -> int:
        """Return this round's timeout: half as long again for each round that failed since the last commit, with a cap.

        It also doubles with every `BLOCKS_PER_DOUBLING` certified blocks that wait for a commit. So the number of
        waiting blocks grows only with the logarithm of an outage's length, and they stay below `MAX_LINKS`.
        """
        timeout = self.options.view_timeout_ms
        for _ in range(min(self.failures, 16)):
            timeout += timeout // 2
        doublings = self.tree.undecided(block_of(self.high_qc)) // BLOCKS_PER_DOUBLING
        # The cap costs no liveness: rounds advance by certificates only, so slow replicas are never left behind.
        return min(timeout, self.options.longest_timeout_ms) << doublings


def initial_state(context: EngineContext, checkpoint: CheckpointCertificate) -> State:
    """Return the state of a replica that has persisted nothing since a checkpoint."""
    options: HotStuffOptions = context.options
    members = len(context.membership)
    return State(
        context=context,
        options=options,
        chain_length=options.chain_length,
        quorum=context.membership.quorum,
        stable=checkpoint,
        tree=BlockTree(checkpoint.position, context.start.position),
        high_qc=first_certificate(context.start.position),
        pending=PendingBatches(members),
        timeouts=[None] * members,
        resent_at=[-LONG_AGO_MS] * members,
        slow_leaders=SlowLeaderTracker(context.own, context.membership.quorum, options.view_timeout_ms),
    )


MAX_LINKS = 1_024
"""Headers in the proof of one commit, and so the number of blocks that may wait for one above the committed height."""
