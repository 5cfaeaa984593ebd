"""Certificates, and how they move a member through the views.

Votes of 2f + 1 *notarize* a block, and as many votes to skip a view *nullify* it. Either ends the view. Votes of n - f
*finalize* a block with its ancestors. They leave at most 2f for anything else, so a finalized view has no other
notarization and no nullification. A block may skip only nullified views, so every later one extends the finalized one.
"""

from bftkit.core.certificate import QuorumCertificate
from bftkit.core.chained_block import VOTE_KIND, block_of, round_of
from bftkit.core.ids import MemberIndex
from bftkit.core.inputs import Received
from bftkit.core.outputs import Broadcast, EngineOutput, ReportEquivocation, Send
from bftkit.core.statement import Statement
from bftkit.core.votes import EquivocationProof
from bftkit_minimmit.messages import NULLIFY_KIND, Certified, Nullify, Proposal, Vote
from bftkit_minimmit.state import MAX_VIEWS, State, ViewState, leader_of

MAX_LEAD = 8
"""How many views a member may be ahead of a quorum. Otherwise two fifths alone would go on leaving views forever."""

VIEWS_PER_DOUBLING = 32
"""The number of views without a finalization after which the back-off begins, and after which it doubles."""


def leader(state: State) -> MemberIndex | None:
    """Return the leader of the view, or None while this member waits for a quorum to come near."""
    nearest = state.view - MAX_LEAD
    if state.finalized_view < nearest and state.quorum.reached_by_quorum(state.reached) < nearest:
        return None
    return leader_of(state.context, state.view)


def back_off_ms(state: State) -> int:
    """Return how long this view lasts at least, unless it has a block."""
    doublings = (state.view - state.finalized_view) // VIEWS_PER_DOUBLING
    return 1_000 * ((1 << doublings) - 1)


def note_view(state: State, member: MemberIndex, view: int) -> None:
    """Note that a member has been in a view."""
    state.reached[member] = max(state.reached[member], view)


def on_vote(state: State, event: Received) -> list[EngineOutput]:
    """Count a vote for a block, or for skipping a view."""
    vote: Proposal | Vote | Nullify = event.message
    statement = vote.statement()
    if not state.keeps(statement.view):
        return []
    note_view(state, event.sender, statement.view)
    match state.collector.add(event.sender, vote):
        case EquivocationProof() as evidence:
            return [ReportEquivocation(evidence)]
        case QuorumCertificate() as certificate:
            return learn(state, certificate)
    tally = state.collector.tallies[statement.kind, statement.view]
    if tally.power(statement.content) < state.quorum.outweighing or _is_known(state, statement):
        return []
    certificate = QuorumCertificate.of(statement, tally.signatures(statement.content), state.context.members)
    out = learn(state, certificate)
    # The others get a notarization with the next proposal. Its leader may have been left out by a faulty one.
    successor = leader_of(state.context, statement.view + 1)
    if statement.kind == VOTE_KIND and not tally.has(successor) and successor != state.context.own:
        out.append(Send(successor, Certified(certificate)))
    return out


def on_certified(state: State, event: Received) -> list[EngineOutput]:
    """Take a certificate from a peer."""
    return learn(state, event.message.certificate)


def is_news(state: State, certificate: QuorumCertificate) -> bool:
    """Return whether a certificate adds to what this member knows, and is within the bounds."""
    view = round_of(certificate)
    if view <= state.finalized_view:
        return False
    if _is_finalization(state, certificate):
        return True
    return not _is_known(state, certificate.statement) and view <= state.finalized_view + MAX_VIEWS


def _is_finalization(state: State, certificate: QuorumCertificate) -> bool:
    return certificate.statement.kind == VOTE_KIND and state.quorum.is_quorum(certificate.signers)


def _is_known(state: State, statement: Statement) -> bool:
    view = statement.view
    if statement.kind == NULLIFY_KIND:
        return view in state.nullifications
    known = state.notarizations.get(view)
    return known is not None and (block_of(known) == statement.content or view in state.contested)


def learn(state: State, certificate: QuorumCertificate) -> list[EngineOutput]:
    """Take a certificate, and forward a new nullification."""
    if not is_news(state, certificate):
        return []
    state.unsaved.append(certificate)
    note_certificate(state, certificate)
    return [Broadcast(Certified(certificate))] if certificate.statement.kind == NULLIFY_KIND else []


def note_certificate(state: State, certificate: QuorumCertificate) -> None:
    """File a certificate, and enter the view after it."""
    view = round_of(certificate)
    if certificate.statement.kind == NULLIFY_KIND:
        state.nullifications[view] = certificate
    elif block_of(state.notarizations.setdefault(view, certificate)) != block_of(certificate):
        state.contested.add(view)
    if _is_finalization(state, certificate):
        _finalize(state, certificate)
    if view >= state.view:
        state.view = view + 1
        state.reached[state.context.own] = state.view
        state.current = ViewState(state.now)


def _finalize(state: State, finalization: QuorumCertificate) -> None:
    """Note a newer finalization, and forget the views up to it."""
    view = round_of(finalization)
    state.finalization = finalization
    state.closed_view = max(state.closed_view, view)
    state.notarizations = {at: each for at, each in state.notarizations.items() if at >= view}
    if view in state.contested:
        state.notarizations[view] = finalization
    state.nullifications = {at: each for at, each in state.nullifications.items() if at > view}
    state.contested = {at for at in state.contested if at > view}
    state.unsaved = [each for each in state.unsaved if round_of(each) > view] + [finalization]
    state.votes = {at: block for at, block in state.votes.items() if at > view}
    state.nullified = {at for at in state.nullified if at > view}
    state.collector.discard_before(view + 1)


def commit(state: State) -> list[EngineOutput]:
    """Commit the finalized block and its ancestors, once all of them are here. Safety: a notarization is too little."""
    finalization = state.finalization
    return [*state.tree.commit_branch(finalization, 1, lambda certificate, _: certificate is finalization)]
