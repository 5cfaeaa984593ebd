"""Leadership transfer (Raft §3.10).

The leader waits until the target's log is up to date, and then tells the target to start an election. The transfer ends
if the leader becomes a follower for any reason.
"""

from bftkit.core.inputs import Received, TransferLeadership
from bftkit.core.outputs import EngineOutput, Send
from bftkit_raft.election import start_election
from bftkit_raft.messages import TimeoutNow
from bftkit_raft.state import LeadershipTransfer, Role, State


def on_transfer(state: State, event: TransferLeadership) -> list[EngineOutput]:
    """Start transferring leadership to the requested member, replacing any transfer to a different target."""
    target = event.target
    if not state.leads or target == state.own or not 0 <= target < state.quorum.members:
        return []
    if state.transfer is None or state.transfer.target != target:
        state.transfer = LeadershipTransfer(target, state.now)
    return send_timeout_now(state)


def send_timeout_now(state: State) -> list[EngineOutput]:
    """Send TimeoutNow to the leadership transfer's target if the target's log is up to date."""
    transfer = state.transfer
    if transfer is None or state.progress[transfer.target].match < state.log.last:
        return []
    # The target may start its election at any later time, and its voters ignore the lease: no lease in this term.
    state.lease_is_over = True
    return [Send(transfer.target, TimeoutNow(state.term), early=True)]  # must be sent even if the disk is full


def abort_transfer(state: State) -> None:
    """Abort the transfer if the target has not taken over within an election timeout, and accept batches again."""
    # Raft §3.10: the prior leader aborts after about an election timeout; the target may have failed.
    if state.transfer is not None and state.now - state.transfer.since >= state.options.election_timeout_ms:
        state.transfer = None


def on_timeout_now(state: State, event: Received) -> list[EngineOutput]:
    """Start an election immediately at the leader's request."""
    if state.term != event.message.term or state.role is not Role.FOLLOWER or state.leader != event.sender:
        return []
    return start_election(state, transfer=True)
