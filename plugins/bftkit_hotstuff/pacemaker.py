"""Round advancement and timeouts (Jolteon Fig. 2, Advance Round and Timeout; DiemBFT v4 §3.5).

A round begins only with a QC or a TC of the previous round. A replica whose timer expires broadcasts a TIMEOUT with its
newest QC. f + 1 TIMEOUTs make the other replicas time out too, and a quorum of them makes a TC.
"""

from bftkit.core.block import round_of
from bftkit.core.certificate import QuorumCertificate
from bftkit.core.ids import ReplicaIndex
from bftkit.core.inputs import Received, TimerFired
from bftkit.core.outputs import Broadcast, EngineOutput, FetchBatches, Persist, Send
from bftkit.core.votes import EquivocationProof
from bftkit_hotstuff.block_sync import relay, retry_fetches, want_block
from bftkit_hotstuff.leader_reputation import leader
from bftkit_hotstuff.messages import (
    Certificates,
    HotStuffMessage,
    TimedOutRound,
    Timeout,
    TimeoutCertificate,
    TimeoutVote,
)
from bftkit_hotstuff.request_timers import (
    RETRANSMIT,
    deadline,
    forward_to_all,
    forward_to_leader,
    forward_to_member,
    has_work,
    window_is_full,
)
from bftkit_hotstuff.state import State

# --- Certificates -----------------------------------------------------------------------------------------------------


def take_qc(state: State, qc: QuorumCertificate, out: list[EngineOutput]) -> None:
    """Adopt a QC that is newer than `high_qc`.

    The replica advances to the following round if necessary, and fetches the certified block if that block is missing.
    """
    if round_of(qc) <= round_of(state.high_qc):
        return
    # Jolteon Fig. 2, Lock: qc_high <- max(qc_high, qc).
    state.high_qc, state.unannounced = qc, False
    if state.tc is not None and state.tc.round <= round_of(qc):
        state.tc = None
    if round_of(qc) >= state.round:
        enter_round(state, round_of(qc) + 1)
    want_block(state, qc, out)


def take_tc(state: State, tc: TimeoutCertificate | None, out: list[EngineOutput]) -> None:
    """Enter the round after a TC, and send the TC to that round's leader."""
    if tc is None:
        return
    take_qc(state, tc.high_qc, out)
    # Jolteon Fig. 2, Advance Round: r_cur <- max(r_cur, tc.r + 1).
    if tc.round < state.round:
        return
    blamed = leader(state) if tc.round == state.round else None
    is_away = blamed in state.away or state.given_up == tc.round
    state.slow_leaders.on_timeout(
        blamed, state.now, state.waiting_since, was_skipped=state.is_skipping_leader, is_away=is_away
    )
    state.tc = tc
    if state.is_skipping_leader or is_away:
        state.skipped_rounds += 1
    else:
        state.failures += 1
    enter_round(state, tc.round + 1)
    first = leader(state)
    if first is not None and first != state.own:
        out.append(Send(first, Certificates(state.high_qc, tc)))


def enter_round(state: State, number: int) -> None:
    """Enter a round and reset the per-round state."""
    if state.has_timed_out:
        state.armed.pop(RETRANSMIT, None)
    if number != state.round + 1:
        state.slow_leaders.rest()
    state.round, state.entered_at = number, state.now
    state.proposal = None
    state.rivals.clear()
    state.waiting_since = None
    state.retransmissions = 0
    state.repeated_to.clear()
    state.votes.discard_before(number - 1)


def on_certificates(state: State, event: Received) -> list[EngineOutput]:
    """Process the certificates that started another member's round.

    If the sender is in an earlier round, this replica replies with its newer certificates.
    """
    out: list[EngineOutput] = []
    message: Certificates = event.message
    if message.round > state.round and message.tc is None:
        # No proposal follows this QC. A member that misses it would wait for one, and find the leader slow.
        relay(state, event.sender, message, out)
    take_qc(state, message.high_qc, out)
    take_tc(state, message.tc, out)
    if message.round < state.round:
        send_certificates(state, event.sender, out)
    return out


def send_certificates(state: State, peer: ReplicaIndex, out: list[EngineOutput]) -> None:
    """Send the current round's certificates to a lagging member, subject to a rate limit."""
    if may_resend(state, peer):
        out.append(Send(peer, Certificates(state.high_qc, state.entry_tc)))


def may_resend(state: State, peer: ReplicaIndex) -> bool:
    """Return whether a retransmission to a peer is allowed now.

    The limit is one per retransmission delay.
    """
    if peer == state.own or state.now - state.resent_at[peer] < state.options.retransmit_delay_ms:
        return False
    state.resent_at[peer] = state.now
    return True


# --- Timeouts ---------------------------------------------------------------------------------------------------------


def on_round_timeout(state: State, event: TimerFired) -> list[EngineOutput]:
    """Time out if the round's deadline has passed.

    If the voting window is full, the deadline is extended instead, because the leader cannot propose.
    """
    out: list[EngineOutput] = []
    until = deadline(state)
    if until is None or until > state.now:
        return out
    if window_is_full(state):
        state.waiting_since = state.now
    else:
        time_out(state, out)
    return out


def skip_round(state: State, out: list[EngineOutput]) -> None:
    """Time out immediately if the leader is unavailable or the remaining voters cannot form a quorum.

    Called after each step while any member is away.
    """
    # Members that are away but still connected may be needed for a chain, so they get the full timeout after n failed
    # rounds.
    may_hurry = state.failures + state.skipped_rounds < state.quorum.members
    away = state.away if may_hurry else state.stopped
    if state.has_timed_out or not away:
        return
    # Members learn of shutdowns and restarts at different times, so one may have timed out alone. A Byzantine member
    # can time out in every round, so this shortcut also ends after n rounds.
    gone = {member for member, one in enumerate(state.timeouts) if one is not None and one.round == state.round}
    lacks_voters = bool(gone) and not state.quorum.is_quorum(state.quorum.others(gone.union(away)))
    if (lacks_voters and may_hurry) or (leader(state) in away and has_work(state) and not window_is_full(state)):
        state.given_up = state.round
        time_out(state, out)


def on_relay_timeout(state: State, event: TimerFired) -> list[EngineOutput]:
    """Forward overdue batches and the round's certificates to the leader, and start the round timeout."""
    out: list[EngineOutput] = []
    first = leader(state)
    if first == state.own or state.has_timed_out or not forward_to_leader(state, first, out):
        return out
    if state.waiting_since is None:
        state.waiting_since = state.now
    if state.proposal is None and first is not None:
        send_certificates(state, first, out)
    return out


def time_out(state: State, out: list[EngineOutput]) -> None:
    """Persist and broadcast this replica's TIMEOUT for the current round."""
    if state.has_timed_out or state.is_left_behind:
        return
    # Jolteon Fig. 2, Timeout: "stop voting for round r". The record makes that hold after a restart.
    state.voted_round = state.round
    state.timed_out = TimedOutRound(state.round, state.high_qc, state.entry_tc, state.lock)
    state.own_timeout = None
    state.armed.pop(RETRANSMIT, None)
    out.append(Persist(state.timed_out))
    send_timeout(state, state.timed_out, out)
    # Omit a skipped leader, which could fetch the batches on every turn at their origins' expense. Retransmissions do
    # include that leader.
    forward_to_all(state, out, but=leader(state) if state.is_skipping_leader else None)


def send_timeout(state: State, timed_out: TimedOutRound, out: list[EngineOutput]) -> None:
    """Broadcast this replica's persisted TIMEOUT, so that every retransmission is identical."""
    state.timeout_sent_for = timed_out.round
    out.append(Broadcast(state.own_timeout or Timeout(timed_out.round, timed_out.high_qc, timed_out.tc)))


def on_timeout(state: State, event: Received) -> list[EngineOutput]:
    """Count a TIMEOUT after processing the certificates that it carries.

    If the TIMEOUT is for an earlier round, this replica replies with newer certificates instead.
    """
    out: list[EngineOutput] = []
    message: Timeout = event.message
    take_qc(state, message.high_qc, out)
    take_tc(state, message.tc, out)
    if message.round < state.round:
        if state.now - state.entered_at >= state.options.retransmit_delay_ms:
            send_certificates(state, event.sender, out)  # any earlier, the certificates may still be in flight
        return out
    known = state.timeouts[event.sender]
    if known is not None and known.round == message.round:
        _repeated(state, event.sender, known, message, out)
        return out
    state.timeouts[event.sender] = message
    if event.sender == state.own:
        state.own_timeout = message
    count_timeouts(state, out)
    return out


def _repeated(state: State, sender: ReplicaIndex, known: Timeout, message: Timeout, out: list[EngineOutput]) -> None:
    """Handle a member's second TIMEOUT for the same round.

    A conflicting TIMEOUT is reported as equivocation. An identical TIMEOUT is answered with this replica's own.
    """
    first, second = known.statement(), message.statement()
    if first != second:
        state.report_equivocation(EquivocationProof(sender, first, known.signature, second, message.signature), out)
    elif state.own_timeout is not None and state.own_timeout.round == message.round and may_resend(state, sender):
        out.append(Send(sender, state.own_timeout))


def count_timeouts(state: State, out: list[EngineOutput]) -> None:
    """Time out after f + 1 TIMEOUTs, and form a TC after a quorum of them (Jolteon Fig. 2)."""
    heard = {signer: one for signer, one in enumerate(state.timeouts) if one is not None and one.round == state.round}
    if state.quorum.includes_correct(heard):
        # A replica that timed out and crashed may never have sent its TIMEOUT. It sends the recorded one here, since it
        # may have no other work whose timer would repeat it.
        if state.timed_out is not None and state.timed_out.round == state.round > state.timeout_sent_for:
            send_timeout(state, state.timed_out, out)
        time_out(state, out)
    if state.quorum.is_quorum(heard):
        chosen = dict(list(heard.items())[: state.quorum.max_signers])
        take_tc(state, make_tc(state.round, chosen), out)


def make_tc(round_number: int, timeouts: dict[ReplicaIndex, Timeout]) -> TimeoutCertificate:
    """Build a timeout certificate from a quorum of TIMEOUTs."""
    votes = tuple(
        TimeoutVote(signer, round_of(timeouts[signer].high_qc), timeouts[signer].signature)
        for signer in sorted(timeouts)
    )
    newest = max((timeout.high_qc for timeout in timeouts.values()), key=round_of)
    return TimeoutCertificate(round_number, votes, newest)


# --- Retransmission ---------------------------------------------------------------------------------------------------


def on_retransmit_timeout(state: State, event: TimerFired) -> list[EngineOutput]:
    """Retransmit the current round's messages, and retry the fetches for missing blocks and batches."""
    out: list[EngineOutput] = []
    state.retransmissions += 1
    retry_fetches(state, out)
    if not has_work(state) or state.now - state.entered_at < state.options.retransmit_delay_ms:
        return out
    node = state.proposal
    if node is not None:
        if node.missing:
            out.append(FetchBatches(tuple(node.missing.values()), state.others, node.block.author))
        if node.id == state.voted_block and not state.has_timed_out:
            if node.block.author == state.own and node.proposal is not None:
                out.append(Broadcast(node.proposal))
            out.append(Broadcast(state.vote_for(node)))
    if state.has_timed_out and state.timed_out is not None:
        send_timeout(state, state.timed_out, out)
        forward_to_all(state, out)
    return out


def repeat_round(state: State, peer: ReplicaIndex, out: list[EngineOutput]) -> None:
    """Resend the current round's messages to a newly connected member, at most once per round.

    The member missed these messages while disconnected, which stalls the group if the member is the leader or the vote
    collector.
    """
    if peer in state.repeated_to:
        return
    messages: list[HotStuffMessage] = []
    if state.round > 1:
        messages.append(Certificates(state.high_qc, state.entry_tc))
    node, timed_out = state.proposal, state.timed_out
    if timed_out is not None and state.has_timed_out:
        messages.append(state.own_timeout or Timeout(timed_out.round, timed_out.high_qc, timed_out.tc))
    elif node is not None and node.id == state.voted_block:
        if node.block.author == state.own and node.proposal is not None:
            messages.append(node.proposal)
        messages.append(state.vote_for(node))
    if messages or state.tracked:
        state.repeated_to.add(peer)
        out.extend(Send(peer, message) for message in messages)
        forward_to_member(state, peer, out)
