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
from bftkit_hotstuff.messages import (
    PROPOSAL_KIND,
    TIMEOUT_KIND,
    Blocks,
    Certificates,
    FetchBlocks,
    FetchCertificates,
    HotStuffMessage,
    HotStuffRecord,
    Proposal,
    Timeout,
    Vote,
)
from bftkit_hotstuff.pacemaker import on_certificates, on_fetch_certificates, on_suspect_leader, on_timeout
from bftkit_hotstuff.progress import has_work, window_is_full
from bftkit_hotstuff.proposing import broadcast_new_qc, on_available, on_proposal, propose
from bftkit_hotstuff.recovery import restore
from bftkit_hotstuff.retransmission import (
    REPEAT_FETCH,
    REPEAT_ROUND,
    REPEAT_TIMEOUT,
    arm_timers,
    missing_voters,
    on_repeat_fetch,
    on_repeat_round,
    on_repeat_timeout,
)
from bftkit_hotstuff.state import State
from bftkit_hotstuff.validation import check, claims, routing_key, window_length
from bftkit_hotstuff.voting import counts_votes, on_vote, try_vote

MESSAGE_HANDLERS: dict[type, Handler] = {
    Proposal: on_proposal,
    Vote: on_vote,
    Timeout: on_timeout,
    Certificates: on_certificates,
    FetchCertificates: on_fetch_certificates,
    FetchBlocks: on_fetch_blocks,
    Blocks: on_blocks,
}

TIMER_HANDLERS: dict[str, Handler] = {
    REPEAT_ROUND: on_repeat_round,
    REPEAT_FETCH: on_repeat_fetch,
    REPEAT_TIMEOUT: on_repeat_timeout,
}


def on_received(state: State, event: Received) -> list[EngineOutput]:
    """Dispatch a received message to the handler for its type."""
    return MESSAGE_HANDLERS[type(event.message)](state, event)


INPUT_HANDLERS: dict[type, Handler] = {
    Received: on_received,
    BatchesAvailable: on_available,
    TimerFired: partial(dispatch_timer, TIMER_HANDLERS),
    CheckpointStable: on_stable,
    CaughtUp: on_synced,
    SuspectLeader: on_suspect_leader,
}


class HotStuffEngine:
    """The HotStuff implementation of `ConsensusEngine` for one replica."""

    def __init__(self, state: State) -> None:
        self.state = state
        """The engine's protocol state."""

    def start(self, now: int) -> list[EngineOutput]:
        """Start the engine and return its initial outputs.

        The host calls this method once, before the first step.
        """
        self.state.now = self.state.view_entered_at = now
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
        """Return the current view."""
        return self.state.view

    def status(self) -> EngineStatus:
        """Return the view, the leader, and what this replica is waiting for."""
        return status(self.state)


def settle(state: State, out: list[EngineOutput]) -> None:
    """Finish a step by committing, voting and proposing where possible, and by updating the timers."""
    decide(state, out)
    try_vote(state, out)
    propose(state, out)
    broadcast_new_qc(state, out)
    arm_timers(state, out)


def is_redundant(engine: HotStuffEngine, sender: ReplicaIndex, message: HotStuffMessage) -> bool:
    """Return whether a message is a vote that this replica does not count, or a TIMEOUT that it has counted.

    The leader's TIMEOUT matters until this replica has followed it, which the back-off may delay.
    """
    state = engine.state
    if isinstance(message, Vote):
        return not counts_votes(state, message.round)
    is_counted = isinstance(message, Timeout) and state.timeouts.get(sender) == message
    return is_counted and (sender != state.leader or state.has_timed_out)


def build(
    context: EngineContext, genesis: EpochStart, checkpoint: CheckpointCertificate, records: Sequence[HotStuffRecord]
) -> HotStuffEngine:
    """Restore an engine from the latest stable checkpoint and the records persisted after it."""
    return HotStuffEngine(restore(context, checkpoint, records))


def protocol_name(options: HotStuffOptions) -> str:
    """Return the name of the published protocol that runs with these options."""
    return "Jolteon" if options.rules == "jolteon" else "HotStuff"


SPEC = EngineSpec(
    name="hotstuff",
    protocol=protocol_name,
    version="2",
    fault_model=FaultModel.BYZANTINE,
    messages=HotStuffMessage,
    records=HotStuffRecord,
    options_type=HotStuffOptions,
    build=build,
    check=check,
    claims=claims,
    proposals=frozenset((Proposal,)),
    routing_key=routing_key,
    commit_problem=commit_problem,
    is_redundant=is_redundant,
    signing={
        PROPOSAL_KIND: SigningRule(guarded=True),
        VOTE_KIND: SigningRule(guarded=True, raises_floor=0),
        TIMEOUT_KIND: SigningRule(guarded=True, raises_floor=1),
    },
    window=window_length,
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
    """Return the view, the leader, and what this replica is waiting for."""
    mode = "timed out" if state.has_timed_out else "normal"
    waiting_for, waiting_on = what_is_missing(state)
    # The leader is always known: a view begins with a TC, which shows that a quorum has left the previous view.
    return EngineStatus(state.view, state.leader, state.committed, mode, waiting_for, waiting_on, _has_voted(state))


def _has_voted(state: State) -> bool:
    """Return whether this replica has cast a vote that may have contributed to a commit."""
    # A first vote commits nothing: that takes certified blocks on top of it.
    return round_of(state.high_qc) > 0 or state.committed > state.context.start.position


def what_is_missing(state: State) -> tuple[str, tuple[ReplicaIndex, ...]]:
    """Describe the event that the engine is waiting for, and list the members that can cause that event."""
    if state.has_timed_out:
        return f"a quorum of timeouts of view {state.view}", tuple(state.quorum.others(state.timeouts))
    if not has_work(state):
        return "", ()
    if window_is_full(state):
        return f"a stable checkpoint above {state.tree.low}: the window is full", ()
    if state.tree.header(block_of(state.high_qc)) is None:
        return f"the certified block of round {round_of(state.high_qc)}", state.others
    if state.proposal is None:
        return f"a block of round {state.round}", (state.leader,)
    return missing_for(state, state.proposal)


def missing_for(state: State, node: BlockNode) -> tuple[str, tuple[ReplicaIndex, ...]]:
    """Describe what the current round's block needs to be certified, and list the members that can provide it."""
    if node.missing:
        return f"{len(node.missing)} batches of the block of round {node.round}", (state.leader,)
    if state.tree.header(node.header.parent) is None:
        return f"the parent of the block of round {node.round}", state.others
    if state.is_leader:
        return f"votes for the block of round {node.round}", missing_voters(state, node)
    return f"a certificate for the block of round {node.round}", (state.leader,)
