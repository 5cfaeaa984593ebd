"""The state of a HotStuff replica, and the invariants that every handler maintains.

* `round` is one more than the round of the newest of `high_qc` and `tc`: only certificates advance it, never a clock.
* `leader` leads the view that contains `round`, and `timeouts` holds only TIMEOUTs for that view.
* `voted_round` never decreases, also across restarts. A replica neither votes nor proposes in that round or below. A
  timeout raises it to the view's last round, so no vote follows a TIMEOUT in the same view.
* `high_qc` never decreases. It is at least as new as the QC in any block that this replica voted for, and in any
  TIMEOUT that it sent.
* `tree.committed` rises by one with each `Commit`, or jumps with `CaughtUp`.
* An offer stays in `offers` until it is committed or withdrawn, or the view ends.
"""

from dataclasses import dataclass, field

import msgspec

from bftkit.core.batch import BatchRef
from bftkit.core.block import MAX_LINKS, first_certificate, round_of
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
from bftkit_hotstuff.messages import GENESIS_QC, TimedOutView, Timeout, TimeoutCertificate, Vote
from bftkit_hotstuff.validation import window_length
from bftkit_hotstuff.views import view_of

LONG_AGO_MS = 1 << 40
"""A duration longer than any real delay, negated to form a timestamp that means "never"."""

REPORTS_KEPT = 64
"""Number of recent equivocation reports kept to suppress duplicates."""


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
    """The votes of the current round, which only the leader counts."""
    leader: ReplicaIndex
    """The leader of the current view."""
    resent_at: list[int]
    """Time of the last rate-limited retransmission to each member."""
    last_asked: ReplicaIndex
    """The member that this replica last asked for certificates, apart from the leader."""

    round: int = 1
    view_entered_at: int = 0
    """Time at which this replica entered the current view."""
    offers: dict[bytes, BatchRef] = field(default_factory=dict)
    """The batches that the host has offered to this leader, by digest, in the order of the offers."""
    timeouts: dict[ReplicaIndex, Timeout] = field(default_factory=dict)
    """The TIMEOUTs for the current view, by sender."""
    voted_round: int = 0
    """The highest round in which this replica voted or timed out."""
    voted_block: bytes = b""
    """Id of the last block that this replica voted for."""
    voted_tc: TimeoutCertificate | None = None
    """The TC in the proposal for `voted_block`, kept so that the proposal can be resent."""
    timed_out: TimedOutView | None = None
    """Record of the last view in which this replica timed out."""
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
    unannounced: bool = False
    """Whether this replica formed `high_qc` and has not yet sent it to any peer."""
    accused: dict[tuple[ReplicaIndex, str, int], None] = field(default_factory=dict)
    """Signer, kind and round of the latest equivocations that were reported."""
    wanted: dict[bytes, Wanted] = field(default_factory=dict)
    """Certified blocks that are being fetched, by id."""
    timed_phase: tuple[int, bool] = (0, False)
    """The round when the timers were last updated, and whether that round had a proposal."""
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
    def view(self) -> int:
        """Return the current view."""
        return view_of(self.round)

    @property
    def is_leader(self) -> bool:
        """Return whether this replica leads the current view."""
        return self.leader == self.context.own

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
    def has_timed_out(self) -> bool:
        """Return whether this replica has timed out in the current view."""
        return self.timed_out is not None and self.timed_out.view == self.view

    @property
    def others(self) -> tuple[ReplicaIndex, ...]:
        """Return the other members in circular order, starting after this replica."""
        return self.context.others


def initial_state(context: EngineContext, checkpoint: CheckpointCertificate) -> State:
    """Create the initial engine state at a stable checkpoint, before any records are replayed."""
    options: HotStuffOptions = context.options
    return State(
        context=context,
        options=options,
        chain_length=options.chain_length,
        quorum=context.membership.quorum,
        stable=checkpoint,
        tree=BlockTree(checkpoint.position, context.start.position),
        high_qc=first_certificate(context.start.position),
        votes=CertificateCollector(context.membership.quorum, options.scheme.votes),
        leader=context.leaders.leader(0),
        resent_at=[-LONG_AGO_MS] * len(context.membership),
        last_asked=context.own,
    )
