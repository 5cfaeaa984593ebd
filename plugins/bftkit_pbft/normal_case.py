"""The normal case: PRE-PREPARE, PREPARE and COMMIT (PBFT §4.2)."""

import msgspec

from bftkit.core.batch import BatchRef
from bftkit.core.ids import ReplicaIndex
from bftkit.core.inputs import BatchesAvailable, Received
from bftkit.core.log import CommitProof
from bftkit.core.outputs import (
    Broadcast,
    Commit,
    EngineOutput,
    FetchBatches,
    Persist,
    Reject,
    ReportEquivocation,
    Send,
    StartCatchUp,
)
from bftkit.core.votes import EquivocationProof
from bftkit_pbft.messages import (
    Accepted,
    CommitVote,
    FetchNewView,
    NewViewCopy,
    Prepare,
    Prepared,
    PreparedProof,
    PrePrepare,
    PrePrepareCopy,
    proposal_digest,
)
from bftkit_pbft.state import MAX_SILENCE_MS, Slot, State

Vote = PrePrepare | Prepare | CommitVote


# --- PRE-PREPARE ------------------------------------------------------------------------------------------------------


def on_available(state: State, event: BatchesAvailable) -> list[EngineOutput]:
    """Queue or withdraw the host's offers, and cast the votes that have waited for these batches."""
    out: list[EngineOutput] = []
    for ref in event.refs:
        if event.decided:
            state.offers.pop(ref.digest, None)
        elif not has_proposed(state, ref):
            state.offers[ref.digest] = ref
    for slot in state.slots.values():
        # Compare whole references: a Byzantine primary may pair a valid digest with other fields.
        if not slot.is_available and slot.refs and slot.refs[0] in event.refs:
            slot.is_available = True
            vote(state, slot, out)
    propose(state, out)
    return out


def has_proposed(state: State, ref: BatchRef) -> bool:
    """Return whether this replica has proposed a batch at an open position of this view, perhaps before a restart."""
    slots = map(state.slots.get, range(state.committed + 1, state.next_position))
    return state.leads and any(slot and slot.pre_prepare and slot.refs == (ref,) for slot in slots)


def propose(state: State, out: list[EngineOutput]) -> None:
    """Propose each offer at the next position, in the order of the offers, as far as the window allows (PBFT §4.2)."""
    while state.offers and state.leads and state.next_position <= state.vote_limit:
        refs = (state.offers.pop(next(iter(state.offers))),)
        slot = state.slot(state.next_position)
        state.next_position += 1
        slot.pre_prepare, slot.is_available = PrePrepare(state.view, slot.position, refs), True
        accept(state, slot, refs, proposal_digest(refs), out)


def on_pre_prepare(state: State, event: Received) -> list[EngineOutput]:
    """Accept the primary's proposal unless it conflicts with an already accepted proposal (PBFT §4.2)."""
    return consider_proposal(state, event.sender, event.sender, event.message)


def on_pre_prepare_copy(state: State, event: Received) -> list[EngineOutput]:
    """Handle a PRE-PREPARE that another member has forwarded on behalf of the primary."""
    copy: PrePrepareCopy = event.message
    return consider_proposal(state, event.sender, copy.signer, copy.pre_prepare)


def consider_proposal(
    state: State, sender: ReplicaIndex, signer: ReplicaIndex, message: PrePrepare
) -> list[EngineOutput]:
    """Handle a PRE-PREPARE signed by `signer` and delivered by `sender`.

    The message also counts as the signer's PREPARE.
    """
    out: list[EngineOutput] = []
    slot = admit(state, sender, message, out)
    if slot is None:
        return out
    statement = message.statement()
    evidence = slot.prepares.add(signer, statement, message.signature)
    if evidence is not None:
        report_double_vote(slot, evidence, out)
    if slot.refs is None:
        slot.pre_prepare = message
        accept(state, slot, message.refs, statement.content, out)
    elif slot.digest != statement.content:
        if slot.pre_prepare is None:
            out.append(Reject(signer, "a pre-prepare contradicts the new view"))
    else:
        if slot.pre_prepare is not None and slot.pre_prepare.signature:
            if sender != state.own:
                repeat_votes(state, slot, sender, out)  # the primary retransmits only while it lacks votes
        # Any member can turn the primary's PREPARE for a NEW-VIEW proposal into a PRE-PREPARE. Storing that message
        # would make the proposal count as new, so that the host could refuse a batch that may already be decided.
        elif not reproposed(state, slot.position):
            slot.pre_prepare = message  # our own message, now signed, or a retransmission after a restart
        vote(state, slot, out)
    return out


def reproposed(state: State, position: int) -> bool:
    """Return whether the NEW-VIEW of the followed view contains a proposal for a position."""
    new_view = state.new_view
    proposals = new_view.proposals if new_view is not None and new_view.view == state.followed_view else ()
    return bool(proposals) and proposals[0].position <= position <= proposals[-1].position


def accept(state: State, slot: Slot, refs: tuple[BatchRef, ...], digest: bytes, out: list[EngineOutput]) -> None:
    """Accept a proposal, and vote for it or request its batch from the host."""
    state.place(slot, refs, digest)
    request_batch(state, slot, out)
    vote(state, slot, out)
    decide(state, slot, out)


def request_batch(state: State, slot: Slot, out: list[EngineOutput]) -> None:
    """Request a proposal's batch from the host, if this replica needs the batch in order to vote.

    A request for a new proposal names the proposer, so that the host validates the batch. A proposal from a NEW-VIEW
    has a prepared certificate and may already be decided, so the host must not refuse it.
    """
    if slot.is_available or not slot.refs or not state.active:
        return
    # Ask the primary first, since it must have the batch that it proposes.
    sources = tuple(dict.fromkeys((state.primary, *state.others)))
    if slot.pre_prepare is None:
        out.append(FetchBatches(slot.refs, sources, None, slot.position))
    else:
        out.append(FetchBatches(slot.refs, sources, state.primary))


# --- PREPARE and COMMIT -----------------------------------------------------------------------------------------------


def may_vote(state: State, position: int) -> bool:
    """Return whether the view is active and `position` lies between the water marks, as voting requires (PBFT §4.3)."""
    return state.active and state.low < position <= state.vote_limit


def vote(state: State, slot: Slot, out: list[EngineOutput]) -> None:
    """Persist and broadcast the PREPARE and COMMIT for a slot as soon as each is allowed.

    A vote attests that the host has accepted and stored the batch. A proposal is prepared once it has a quorum of
    matching PREPAREs, counting the PRE-PREPARE as one.
    """
    if slot.refs is None or not slot.is_available or not may_vote(state, slot.position):
        return
    # PBFT §4.2: a backup that accepts the PRE-PREPARE enters the prepare phase.
    if not slot.voted:
        slot.voted = True
        out.append(Persist(Accepted(state.view, slot.position, slot.refs)))
        out.append(Broadcast(own_prepare(state, slot)))
    # PBFT §4.2: COMMIT once prepared(m, v, n, i) holds. The certificate is this position's element of P.
    if not slot.commit_voted:
        certificate = slot.prepares.certificate(slot.digest)
        if certificate is not None:
            slot.commit_voted = True
            slot.prepared = PreparedProof(certificate, slot.refs)
            out.append(Persist(Prepared(slot.prepared)))
            out.append(Broadcast(CommitVote(state.view, slot.position, slot.digest)))


def own_prepare(state: State, slot: Slot) -> PrePrepare | Prepare:
    """Return this replica's unsigned PREPARE for a slot, or its PRE-PREPARE if this replica made the proposal."""
    if slot.pre_prepare is not None and state.primary == state.own:
        return PrePrepare(state.view, slot.position, slot.pre_prepare.refs)
    return Prepare(state.view, slot.position, slot.digest)


def on_prepare(state: State, event: Received) -> list[EngineOutput]:
    """Count a PREPARE.

    A proposal is prepared once it has a quorum of matching PREPAREs (PBFT §4.2).
    """
    out: list[EngineOutput] = []
    message: Prepare = event.message
    slot = admit(state, event.sender, message, out)
    if slot is None:
        return out
    repeated = slot.prepares.has(event.sender)
    evidence = slot.prepares.add(event.sender, message.statement(), message.signature)
    if evidence is not None:
        report_double_vote(slot, evidence, out)
        return out
    if repeated:
        if event.sender != state.own and slot.decision is not None:
            repeat_commit(state, slot, event.sender, out)
        return out
    if slot.refs is None and slot.prepares.includes_correct(message.digest):
        notice_proposal(state, slot)
    vote(state, slot, out)
    return out


def on_commit(state: State, event: Received) -> list[EngineOutput]:
    """Count a COMMIT.

    A quorum of matching COMMITs decides the position (PBFT §4.2).
    """
    out: list[EngineOutput] = []
    message: CommitVote = event.message
    slot = admit(state, event.sender, message, out)
    if slot is None:
        return out
    evidence = slot.commits.add(event.sender, message.statement(), message.signature)
    if evidence is not None:
        report_double_vote(slot, evidence, out)
        return out
    if slot.refs is None and slot.commits.includes_correct(message.digest):
        notice_proposal(state, slot)
    decide(state, slot, out)
    return out


def is_redundant_vote(state: State, sender: ReplicaIndex, message: Prepare | CommitVote) -> bool:
    """Return whether a vote is unnecessary because its proposal already has a quorum of such votes."""
    # Not redundant: a PREPARE for a decided position, since its sender may lack this replica's COMMIT; and a vote for
    # another digest or a second vote of a member, since it may be evidence of equivocation.
    if message.view != state.view or not state.active:
        return False
    slot = state.slots.get(message.position)
    if slot is None or slot.digest != message.digest:
        return False
    if isinstance(message, Prepare):
        return slot.commit_voted and slot.decision is None and not slot.prepares.has(sender)
    return slot.decision is not None and not slot.commits.has(sender)


def notice_proposal(state: State, slot: Slot) -> None:
    """Record that a correct member voted for a missing proposal, so that the retransmission timer fetches it."""
    state.top = max(state.top, slot.position)


def report_double_vote(slot: Slot, evidence: EquivocationProof, out: list[EngineOutput]) -> None:
    """Report an equivocating member, at most once per slot."""
    if not slot.accused >> evidence.signer & 1:
        slot.accused |= 1 << evidence.signer
        out.append(ReportEquivocation(evidence))


# --- Commits ----------------------------------------------------------------------------------------------------------


def decide(state: State, slot: Slot, out: list[EngineOutput]) -> None:
    """Decide a position once its proposal has a quorum of COMMITs."""
    if slot.decision is not None or slot.refs is None or slot.position <= state.committed:
        return
    # PBFT §4.2 also requires the proposal to be prepared locally. That is unnecessary, because a quorum of COMMITs
    # implies that a correct member has prepared it.
    certificate = slot.commits.certificate(slot.digest)
    if certificate is not None:
        slot.decision = Commit(slot.position, slot.refs, CommitProof(certificate))
        deliver(state, out)


def deliver(state: State, out: list[EngineOutput]) -> None:
    """Emit consecutive decided positions (PBFT §4.2), without waiting for their batches.

    A quorum stores a decided batch, and the host fetches it from there.
    """
    while (slot := state.slots.get(state.committed + 1)) is not None and slot.decision is not None:
        state.committed += 1
        out.append(slot.decision)


# --- Messages of other views and positions ----------------------------------------------------------------------------


def admit(state: State, sender: ReplicaIndex, message: Vote, out: list[EngineOutput]) -> Slot | None:
    """Return the slot for a message, or None if the message is for another view or outside the window."""
    if message.view != state.followed_view:
        if message.view < state.view:
            send_newer_view(state, sender, message.view, out)
        else:
            buffer_early(state, sender, message, out)
        return None
    slot = state.slots.get(message.position)
    if slot is not None:
        return slot  # slots exist only inside the window
    if message.position > state.window_end:
        note_ahead(state, sender, message.position, out)
        return None
    return state.slot(message.position) if message.position > state.low else None


def buffer_early(state: State, sender: ReplicaIndex, message: Vote, out: list[EngineOutput]) -> None:
    """Buffer a message for a view that this replica has not entered, and fetch the NEW-VIEW of a later view."""
    state.early[sender].append((sender, message))
    state.note_reached(sender, message.view)
    if message.view > state.view:
        fetch_new_view(state, sender, message.view, out)


def fetch_new_view(state: State, peer: ReplicaIndex, view: int, out: list[EngineOutput]) -> None:
    """Request the NEW-VIEW from a member that is in a later view, subject to a rate limit."""
    # If the primary's NEW-VIEW has come, the VIEW-CHANGEs that it names may still arrive. After the delay, ask others:
    # a Byzantine primary may have sent them another NEW-VIEW.
    recently = state.now - state.options.retransmit_ms
    candidate = state.candidates.get(state.context.leaders.leader(view))
    if candidate is not None and candidate.new_view.view == view and candidate.arrived > recently:
        return
    if peer != state.own and state.fetched_at[peer] <= recently:
        state.fetched_at[peer] = state.now
        out.append(Send(peer, FetchNewView(view)))


def send_newer_view(state: State, peer: ReplicaIndex, view: int, out: list[EngineOutput]) -> None:
    """Send the last NEW-VIEW to a member in an earlier view, at a limited rate."""
    if state.new_view is not None and state.new_view.view > view and not just_entered(state):
        send_new_view(state, peer, out)


def just_entered(state: State) -> bool:
    """Return whether the view started so recently that its NEW-VIEW may still be in flight to other members."""
    return state.active and state.now - state.entered_at < state.options.retransmit_ms


def may_resend(state: State, peer: ReplicaIndex, signer: ReplicaIndex | None = None) -> bool:
    """Return whether the rate limit allows resending `signer`'s VIEW-CHANGE, or the NEW-VIEW if `signer` is None.

    A small request can trigger a large reply, so each message is resent at most once per retransmission delay.
    """
    told = state.resent_at[peer]
    if peer == state.own or state.now - told.get(signer, -MAX_SILENCE_MS) < state.options.retransmit_ms:
        return False
    told[signer] = state.now
    return True


def send_new_view(state: State, peer: ReplicaIndex, out: list[EngineOutput]) -> None:
    """Send a peer the NEW-VIEW of the last view that this replica entered, subject to a rate limit."""
    if state.new_view is None or not may_resend(state, peer):
        return
    signer = state.context.leaders.leader(state.new_view.view)
    if signer == state.own and state.new_view.view < state.view:
        # A replica that has left a view signs nothing in it again, but may still send what it signed before.
        if state.new_view.signature:
            out.append(Send(peer, state.new_view))
    elif signer == state.own:
        out.append(Send(peer, msgspec.structs.replace(state.new_view, signature=b"")))
    else:
        out.append(Send(peer, NewViewCopy(signer, state.new_view)))


def note_ahead(state: State, sender: ReplicaIndex, position: int, out: list[EngineOutput]) -> None:
    """Record a vote beyond the window, and start catch-up once f + 1 members have sent such votes."""
    state.ahead[sender] = max(state.ahead[sender], position)
    target = state.quorum.reached_by_correct(state.ahead)
    if target > state.window_end and target - state.behind_reported >= state.context.limits.checkpoint_interval:
        state.behind_reported = target
        sources = tuple(index for index, place in enumerate(state.ahead) if place >= target)
        # A member votes for a position only with a stable checkpoint at most L below it.
        reachable = target - state.window
        out.append(StartCatchUp(max(reachable, state.committed + 1), sources))


# --- Retransmission to one member -------------------------------------------------------------------------------------


def repeat_commit(state: State, slot: Slot, peer: ReplicaIndex, out: list[EngineOutput]) -> None:
    """Resend this replica's COMMIT for a slot to one peer."""
    if slot.commit_voted and may_vote(state, slot.position):
        out.append(Send(peer, CommitVote(state.view, slot.position, slot.digest)))


def repeat_votes(state: State, slot: Slot, peer: ReplicaIndex, out: list[EngineOutput]) -> None:
    """Resend this replica's PREPARE and COMMIT for a slot to one peer."""
    if slot.voted and may_vote(state, slot.position):
        out.append(Send(peer, own_prepare(state, slot)))
        repeat_commit(state, slot, peer, out)
