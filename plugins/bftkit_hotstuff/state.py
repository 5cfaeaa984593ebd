"""The state of a HotStuff replica, and the invariants that every handler maintains.

* `round` is one more than the round of the newest of `high_qc` and `tc`: only certificates advance it, never a clock.
* `voted_round` never decreases, also across restarts. A replica neither votes nor proposes in that round or below. A
  timeout raises it, so no vote follows a TIMEOUT in the same round.
* `high_qc` never decreases. It is at least as new as the QC in any block that this replica voted for, and in any
  TIMEOUT that it sent.
* `tree.committed` rises by one with each `Commit`, or jumps with `CaughtUp`.
* A batch that is here and not committed stays in `pending`, also while a block contains it: so an orphaned block loses
  no batch.
"""

from dataclasses import dataclass, field

import msgspec

from bftkit.core.batch import BatchRef
from bftkit.core.batch_queue import PendingBatches
from bftkit.core.block import MAX_LINKS, block_of, first_certificate, round_of
from bftkit.core.block_tree import BlockNode, BlockTree
from bftkit.core.certificate import QuorumCertificate
from bftkit.core.checkpoint import CheckpointCertificate
from bftkit.core.engine import EngineContext
from bftkit.core.ids import ReplicaIndex
from bftkit.core.outputs import EngineOutput, ReportEquivocation
from bftkit.core.quorum import Quorum
from bftkit.core.timers import TimerState
from bftkit.core.votes import CertificateCollector, EquivocationProof
from bftkit_hotstuff.config import HotStuffOptions
from bftkit_hotstuff.messages import (
    GENESIS_QC,
    LeaderRecord,
    Proposal,
    TimedOutRound,
    Timeout,
    TimeoutCertificate,
    Vote,
)
from bftkit_hotstuff.slow_leaders import SlowLeaderTracker
from bftkit_hotstuff.validation import window_length

LONG_AGO_MS = 1 << 40
"""A duration longer than any real delay, negated to form a timestamp that means "never"."""

REPORTS_KEPT = 64
"""Number of recent equivocation reports kept to suppress duplicates."""

BLOCKS_PER_DOUBLING = 32
"""Number of certified but uncommitted blocks per doubling of the round timeout."""


@dataclass(slots=True)
class TrackedBatch:
    """An uncommitted, locally stored batch that this replica expects a leader to propose."""

    ref: BatchRef
    arrived: int
    offered: int = 0
    """Bit mask of the members to which this replica has forwarded the batch."""

    def offer_to(self, member: ReplicaIndex) -> bool:
        """Mark the batch as forwarded to a member, and return whether it was newly marked."""
        before, self.offered = self.offered, self.offered | 1 << member
        return self.offered != before


@dataclass(slots=True)
class Wanted:
    """An outstanding fetch for a missing certified block."""

    sources: list[ReplicaIndex]
    """The members to request the block from, starting with its voters."""
    asked: int = 0


@dataclass(slots=True)
class State(TimerState):
    """The protocol state of one replica in one epoch."""

    context: EngineContext
    options: HotStuffOptions
    chain_length: int
    """Number of certified blocks in consecutive rounds that a commit requires."""
    quorum: Quorum
    stable: CheckpointCertificate
    tree: BlockTree
    votes: CertificateCollector
    """Vote tallies by round, from the previous round to `ROUNDS_AHEAD` rounds in the future."""
    pending: PendingBatches
    """Uncommitted batches whose bodies are stored locally."""
    timeouts: list[Timeout | None]
    """Each member's most recent TIMEOUT."""
    resent_at: list[int]
    """Time of the last rate-limited retransmission to each member."""
    slow_leaders: SlowLeaderTracker
    """The tracker that decides which slow leaders this replica skips."""
    history: list[LeaderRecord] = field(default_factory=list)
    """Recent committed blocks for leader election.

    The list is either empty or contiguous up to `tree.committed`.
    """

    round: int = 1
    entered_at: int = 0
    """Time at which this replica entered the current round."""
    voted_round: int = 0
    """The highest round in which this replica voted or timed out."""
    voted_block: bytes = b""
    """Id of the last block that this replica voted for."""
    voted_tc: TimeoutCertificate | None = None
    """The TC in the proposal for `voted_block`, kept so that the proposal can be resent."""
    timed_out: TimedOutRound | None = None
    """Record of the last round in which this replica timed out."""
    own_timeout: Timeout | None = None
    """This replica's signed TIMEOUT, once the broadcast has been delivered locally."""
    timeout_sent_for: int = 0
    """The last round whose TIMEOUT was sent since this process started."""
    high_qc: QuorumCertificate = GENESIS_QC
    """The newest known QC (qc_high in the paper)."""
    undecided: QuorumCertificate | None = None
    """A QC whose complete branch is known to commit nothing, cached so that `decide` can skip it."""
    tc: TimeoutCertificate | None = None
    """The newest timeout certificate, or None if a QC has superseded it."""
    lock: QuorumCertificate | None = None
    """The QC for the locked block, or None under Jolteon's rules."""
    proposal: BlockNode | None = None
    """The current round's block, or None if it has not arrived."""
    rivals: dict[ReplicaIndex, Proposal] = field(default_factory=dict)
    """Competing proposals for this round, kept until the missing parent arrives and identifies the leader."""
    unannounced: bool = False
    """Whether this replica formed `high_qc` and has not yet sent it to any peer."""
    accused: dict[tuple[ReplicaIndex, str, int], None] = field(default_factory=dict)
    """Signer, kind and round of the latest equivocations that were reported."""
    tracked: dict[bytes, TrackedBatch] = field(default_factory=dict)
    """All pending batches, in order of arrival."""
    wanted: dict[bytes, Wanted] = field(default_factory=dict)
    """Certified blocks that are being fetched, by id."""
    relays: dict[tuple[ReplicaIndex, ReplicaIndex], int] = field(default_factory=dict)
    """For each (author, member) pair, the time until which the author's messages are relayed to the member."""
    failures: int = 0
    """Number of rounds since the last commit that ran for their full timeout."""
    grace_ms: int | None = None
    """Grace period that replaces the round timeout, or None if the current leader is not being skipped."""
    elected: ReplicaIndex | None = None
    """Cached result of the last leader election, or None if the leader was unknown."""
    elected_for: tuple[bytes, int, int] = (b"", 0, 0)
    """Cache key for `elected`: the certified block, the round and the committed height."""
    away: tuple[ReplicaIndex, ...] = ()
    """Members that the host reports as away."""
    stopped: tuple[ReplicaIndex, ...] = ()
    """The members in `away` that are also disconnected."""
    connected: tuple[ReplicaIndex, ...] = ()
    """Peers that are connected to this replica."""
    repeated_to: set[ReplicaIndex] = field(default_factory=set)
    """Members that connected during the current round and to which the round's messages were resent."""
    given_up: int = 0
    """The last round that this replica abandoned early because other members were unavailable."""
    skipped_rounds: int = 0
    """Number of rounds since the last commit that ended early because the leader was away or skipped."""
    waiting_since: int | None = None
    """Time at which the round timeout started, or None if the timeout is not running."""
    retransmissions: int = 0
    """Number of retransmissions in the current round."""
    settled: int = 0
    """A height up to which f + 1 correct members are known to have committed."""
    behind_reported_at: int = -LONG_AGO_MS
    """Time of this replica's last catch-up request."""

    def report_equivocation(self, evidence: EquivocationProof, out: list[EngineOutput]) -> None:
        """Report an equivocating member, at most once per statement kind and round."""
        key = (evidence.signer, evidence.first.kind, evidence.first.view)
        if key in self.accused:
            return
        self.accused[key] = None
        if len(self.accused) > REPORTS_KEPT:
            del self.accused[next(iter(self.accused))]
        out.append(ReportEquivocation(evidence))

    # --- Notation from the paper ---

    @property
    def own(self) -> ReplicaIndex:
        """Return this replica's index."""
        return self.context.own

    @property
    def committed(self) -> int:
        """Return the height of the last committed block."""
        return self.tree.committed

    @property
    def vote_limit(self) -> int:
        """Return the maximum height at which this replica may vote for a non-empty block."""
        return self.tree.low + window_length(self.context)

    @property
    def is_left_behind(self) -> bool:
        """Return whether the group has committed blocks beyond this replica's voting window.

        Such a replica does not commit, vote for other members' blocks, or time out. Each of those actions adds records
        that only a stable checkpoint can discard, and it may not get one for a long time.
        """
        return self.settled > self.vote_limit

    @property
    def branch_limit(self) -> int:
        """Return the maximum height at which any block may receive a vote, given the size limit of commit proofs."""
        return self.tree.committed + MAX_LINKS

    @property
    def longest_branch(self) -> int:
        """Return the maximum distance between a certified block and its voters' committed height (see `may_vote`)."""
        return max(window_length(self.context), MAX_LINKS)

    def relays_to(self, peer: ReplicaIndex, author: ReplicaIndex) -> bool:
        """Return whether `peer` recently missed a proposal from `author` and therefore needs relayed messages."""
        return self.relays.get((author, peer), 0) > self.now

    def vote_for(self, node: BlockNode) -> Vote:
        """Return this replica's unsigned vote for a block."""
        vote = Vote(node.round, node.id)
        share = self.options.scheme.share(self.context, vote.statement())
        return msgspec.structs.replace(vote, share=share) if share else vote

    @property
    def entry_tc(self) -> TimeoutCertificate | None:
        """Return the TC that started the current round, or None if a QC started it."""
        return None if self.round == round_of(self.high_qc) + 1 else self.tc

    @property
    def is_skipping_leader(self) -> bool:
        """Return whether the current round is shortened because its leader has been slow."""
        return self.grace_ms is not None

    @property
    def has_timed_out(self) -> bool:
        """Return whether this replica has timed out in the current round."""
        return self.timed_out is not None and self.timed_out.round == self.round

    @property
    def others(self) -> tuple[ReplicaIndex, ...]:
        """Return the other members in circular order, starting after this replica."""
        return self.context.others

    @property
    def timeout_ms(self) -> int:
        """Return the round timeout, which grows by 50% per failed round since the last commit, up to a cap.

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
    """Create the initial engine state at a stable checkpoint, before any records are replayed."""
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
        votes=CertificateCollector(context.membership.quorum, options.scheme.votes),
        pending=PendingBatches(members),
        timeouts=[None] * members,
        resent_at=[-LONG_AGO_MS] * members,
        slow_leaders=SlowLeaderTracker(context.own, context.membership.quorum, options.view_timeout_ms),
    )
