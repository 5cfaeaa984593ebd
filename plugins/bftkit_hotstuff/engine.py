"""The engine class and its `EngineSpec`, with input dispatch and status reporting."""

from collections.abc import Iterable, Sequence
from functools import partial

import msgspec

from bftkit.core.block import VOTE_KIND, block_of, round_of
from bftkit.core.block_tree import BlockNode
from bftkit.core.checkpoint import CheckpointCertificate
from bftkit.core.engine import EngineContext, EngineSpec, EngineStatus, SigningRule
from bftkit.core.epoch import EpochStart
from bftkit.core.ids import ReplicaIndex
from bftkit.core.inputs import (
    BatchesAvailable,
    CaughtUp,
    CheckpointStable,
    EngineInput,
    MembersAway,
    Received,
    SuspectLeader,
    TimerFired,
)
from bftkit.core.log import CommitEntry
from bftkit.core.outputs import EngineOutput
from bftkit.core.quorum import FaultModel
from bftkit.core.statement import MemberSignature
from bftkit.core.timers import Handler, dispatch_timer
from bftkit_hotstuff.block_sync import on_blocks, on_fetch_blocks
from bftkit_hotstuff.checkpointing import on_stable, on_synced
from bftkit_hotstuff.commit import commit_problem, decide
from bftkit_hotstuff.config import HotStuffOptions
from bftkit_hotstuff.leader_reputation import leader, next_leader
from bftkit_hotstuff.messages import (
    PROPOSAL_KIND,
    TIMEOUT_KIND,
    Blocks,
    Certificates,
    FetchBlocks,
    HotStuffMessage,
    HotStuffRecord,
    Proposal,
    RelayedProposal,
    Timeout,
    Vote,
)
from bftkit_hotstuff.pacemaker import (
    on_certificates,
    on_relay_timeout,
    on_retransmit_timeout,
    on_round_timeout,
    on_timeout,
    repeat_round,
    skip_round,
)
from bftkit_hotstuff.proposing import on_available, on_proposal, on_relayed_proposal, propose, recheck_proposal
from bftkit_hotstuff.recovery import restore
from bftkit_hotstuff.request_timers import (
    RELAY,
    RETRANSMIT,
    ROUND,
    arm_timers,
    has_work,
    is_certified,
    newest_branch,
    window_is_full,
)
from bftkit_hotstuff.slow_leaders import UNEQUAL_ROTATIONS
from bftkit_hotstuff.state import State
from bftkit_hotstuff.validation import check, claims, routing_key, window_length
from bftkit_hotstuff.voting import on_vote, repeat_vote, try_vote

MESSAGE_HANDLERS: dict[type, Handler] = {
    Proposal: on_proposal,
    RelayedProposal: on_relayed_proposal,
    Vote: on_vote,
    Timeout: on_timeout,
    Certificates: on_certificates,
    FetchBlocks: on_fetch_blocks,
    Blocks: on_blocks,
}

TIMER_HANDLERS: dict[str, Handler] = {
    ROUND: on_round_timeout,
    RELAY: on_relay_timeout,
    RETRANSMIT: on_retransmit_timeout,
}


def on_received(state: State, event: Received) -> list[EngineOutput]:
    """Dispatch a received message to the handler for its type."""
    return MESSAGE_HANDLERS[type(event.message)](state, event)


def on_suspect_leader(state: State, event: SuspectLeader) -> list[EngineOutput]:
    """Start skipping a leader that the host suspects of being faulty."""
    state.slow_leaders.on_costly(event.member, state.now)
    return []


def on_members_away(state: State, event: MembersAway) -> list[EngineOutput]:
    """Record which members are unavailable, and resend messages that may have been lost.

    If the vote collector has gone away, this replica broadcasts its last vote. Newly connected members receive the
    current round's messages again.
    """
    out: list[EngineOutput] = []
    connected = tuple(peer for peer in state.others if peer not in event.unreachable)
    for peer in connected:
        if peer not in state.connected:
            repeat_round(state, peer, out)
    state.connected = connected
    before, state.away, node = state.away, event.away, state.proposal
    state.stopped = tuple(member for member in event.away if member in event.unreachable)
    if node is not None and next_leader(state, node) in set(event.away) - set(before):
        repeat_vote(state, node, out)
    return out


INPUT_HANDLERS: dict[type, Handler] = {
    Received: on_received,
    BatchesAvailable: on_available,
    TimerFired: partial(dispatch_timer, TIMER_HANDLERS),
    CheckpointStable: on_stable,
    CaughtUp: on_synced,
    SuspectLeader: on_suspect_leader,
    MembersAway: on_members_away,
}


class HotStuffEngine:
    """The HotStuff implementation of `ConsensusEngine` for one replica."""

    def __init__(self, state: State) -> None:
        self.state = state
        """The engine's protocol state."""

    def start(self, now: int) -> list[EngineOutput]:
        """Start the engine and return its initial outputs.

        The replica calls this method once, before the first step.
        """
        self.state.now = self.state.entered_at = now
        out: list[EngineOutput] = []
        settle(self.state, out)
        return out

    def step(self, event: EngineInput) -> list[EngineOutput]:
        """Handle one input and return the outputs, to be performed in order."""
        state = self.state
        state.now = event.now
        out = INPUT_HANDLERS[type(event)](state, event)
        settle(state, out)
        return out

    @property
    def view(self) -> int:
        """Return the current round."""
        return self.state.round

    def status(self) -> EngineStatus:
        """Return the round, the leader, and what this replica is waiting for."""
        return status(self.state)


def settle(state: State, out: list[EngineOutput]) -> None:
    """Finish a step by committing, voting and proposing where possible, and by updating the timers."""
    decide(state, out)
    recheck_proposal(state, out)
    try_vote(state, out)
    propose(state, out)
    if state.away:
        skip_round(state, out)
    # Computing the leader is expensive, so do it only if a slow one may be skipped, or to start the round's clock.
    may_skip = state.now < state.slow_leaders.until
    is_needed = may_skip or (state.tracked and state.waiting_since is None)
    first = leader(state) if is_needed else None
    state.grace_ms = None
    if may_skip and first is not None and _should_skip(state, first):
        state.grace_ms = state.slow_leaders.grace_for(first, state.now, state.round)
    arm_timers(state, out, first)


def _should_skip(state: State, leader: ReplicaIndex) -> bool:
    """Return whether to shorten the current round because its leader has been slow."""
    # Skipping must not compromise liveness. Once the failed rounds outweigh f, only the slowest leaders with a power of
    # f are skipped, which leaves enough leaders for a chain. After as many rounds as that can take, none is skipped.
    failed, powers = state.failures + state.skipped_rounds, state.quorum.powers
    rotations = 1 if min(powers) == max(powers) else UNEQUAL_ROTATIONS
    if failed >= rotations * len(powers) or window_is_full(state):
        return False
    # Each failed round weighs as much as the power of a scheduled leader. If rounds were only counted, each member
    # with little power would add one more round in which all the usual leaders can be skipped.
    weight = 0
    for turn in range(state.round - failed, state.round):
        weight += powers[state.context.leaders.leader(turn)]
    if weight > state.quorum.faults and leader not in state.slow_leaders.slowest():
        return False
    return state.slow_leaders.is_skipped(leader, state.now)


def is_redundant(engine: HotStuffEngine, sender: ReplicaIndex, message: HotStuffMessage) -> bool:
    """Return whether a message is a vote for a round that already has a QC."""
    return isinstance(message, Vote) and is_certified(engine.state, message.round)


def build(
    context: EngineContext, genesis: EpochStart, checkpoint: CheckpointCertificate, records: Sequence[HotStuffRecord]
) -> HotStuffEngine:
    """Restore an engine from the latest stable checkpoint and the records persisted after it."""
    return HotStuffEngine(restore(context, checkpoint, records))


def consecutive_leaders_needed(options: HotStuffOptions) -> int:
    """Return how many consecutive rounds need live leaders to commit a block."""
    # The leader after the chain collects the last votes. It may be down if votes are broadcast before the timeout.
    waits_for_the_collector = options.retransmit_delay_ms >= options.longest_timeout_ms
    return options.chain_length + waits_for_the_collector


def protocol_name(options: HotStuffOptions) -> str:
    """Return the name of the published protocol that runs with these options."""
    return "Jolteon" if options.rules == "jolteon" else "HotStuff"


SPEC = EngineSpec(
    name="hotstuff",
    protocol=protocol_name,
    version="1",
    fault_model=FaultModel.BYZANTINE,
    messages=HotStuffMessage,
    records=HotStuffRecord,
    options_type=HotStuffOptions,
    build=build,
    check=check,
    claims=claims,
    proposals=frozenset((Proposal, RelayedProposal)),
    routing_key=routing_key,
    commit_problem=commit_problem,
    is_redundant=is_redundant,
    suspects_leaders=True,
    skips_away_members=True,
    signing={
        PROPOSAL_KIND: SigningRule(guarded=True),
        VOTE_KIND: SigningRule(guarded=True, raises_floor=0),
        TIMEOUT_KIND: SigningRule(guarded=True, raises_floor=1),
    },
    window=window_length,
    view_for_each_position=True,
    consecutive_leaders_needed=consecutive_leaders_needed,
)
"""The specification that a host uses to run the HotStuff engine."""


def engine_with(name: str, options_type: type[HotStuffOptions]) -> EngineSpec:
    """Return the specification of a HotStuff variant with its own name and certificate scheme.

    Args:
        name: The variant's engine name.
        options_type: An options subclass that sets `scheme` and adds the scheme's shared settings, such as keys.
    """
    scheme = options_type.scheme

    def proof_claims(entry: CommitEntry) -> Iterable[MemberSignature]:
        certificate = entry.proof.certificate
        return () if certificate is None else scheme.claims(certificate)

    return msgspec.structs.replace(
        SPEC,
        name=name,
        options_type=options_type,
        claims=lambda sender, message: claims(sender, message, scheme),
        proof_claims=proof_claims,
    )


def status(state: State) -> EngineStatus:
    """Return the round, the leader, and what this replica is waiting for."""
    mode = "timed out" if state.has_timed_out else "normal"
    waiting_for, waiting_on = what_is_missing(state)
    return EngineStatus(state.round, leader(state), state.committed, mode, waiting_for, waiting_on, _has_voted(state))


def _has_voted(state: State) -> bool:
    """Return whether this replica has cast a vote that may have contributed to a commit."""
    # A first vote commits nothing: that takes certified blocks on top of it.
    return round_of(state.high_qc) > 0 or state.committed > state.context.start.position


def what_is_missing(state: State) -> tuple[str, tuple[ReplicaIndex, ...]]:
    """Describe the event that the engine is waiting for, and list the members that can cause that event."""
    if not has_work(state):
        return "", ()
    if state.has_timed_out:
        return f"a quorum of timeouts of round {state.round}", missing_timeouts(state)
    if window_is_full(state):
        return f"a stable checkpoint above {state.tree.low}: the window is full", ()
    if state.tree.header(block_of(state.high_qc)) is None:
        return f"the certified block of round {round_of(state.high_qc)}", state.others
    node = state.proposal
    if node is None:
        first = leader(state)
        what = "an empty block" if newest_branch(state) and not state.tracked else "a block"
        end = ", whose leader has been slow" if state.is_skipping_leader else ""
        return f"{what} of round {state.round}{end}", (first,) if first is not None else state.others
    return missing_for(state, node)


def missing_timeouts(state: State) -> tuple[ReplicaIndex, ...]:
    """Return the members whose TIMEOUT for the current round has not arrived."""
    return tuple(signer for signer, one in enumerate(state.timeouts) if one is None or one.round != state.round)


def missing_for(state: State, node: BlockNode) -> tuple[str, tuple[ReplicaIndex, ...]]:
    """Describe what the current round's block needs to be certified, and list the members that can provide it."""
    if node.missing:
        return f"bodies of {len(node.missing)} batches of the block of round {node.round}", state.others
    if state.tree.header(node.header.parent) is None:
        return f"the parent of the block of round {node.round}", state.others
    collector = next_leader(state, node)
    if collector == state.own:
        tally = state.votes.tallies.get((VOTE_KIND, node.round))
        absent = tally.missing(node.id) if tally is not None else tuple(range(state.quorum.members))
        return f"votes for the block of round {node.round}", absent
    whom = state.others if collector is None else (collector,)
    return f"a certificate for the block of round {node.round}", whom
