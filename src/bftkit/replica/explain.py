"""Explain in words why a replica commits nothing."""

from bftkit.core.ids import ReplicaIndex
from bftkit.replica.replica import Replica


def explain(replica: Replica) -> list[str]:
    """Return sentences that say what a replica waits for, and from which members."""
    names = replica.settings.membership
    if replica.halted:
        return [f"It has stopped for good: {replica.halted}."]
    status = replica.status()
    leader = f"led by {names.name(status.leader)}" if status.leader is not None else "without a leader"
    lines = [f"It is in view {status.view} ({status.mode}), {leader}; position {status.position} is decided."]
    if status.waiting_for:
        lines.append(f"The engine waits for {status.waiting_for}{_from(replica, status.waiting_on)}.")
    if lack := lack_of_witnesses(replica):
        lines.append(f"It casts no vote yet: {lack}.")
    if replica.bodies.missing:
        lines.append(f"It is fetching {len(replica.bodies.missing)} missing batch bodies.")
    if replica.checkpoints.divergence:
        lines.append(f"It takes no commands: {replica.checkpoints.divergence}.")
    commits = replica.commits
    if commits.waiting:
        lines.append(f"{commits.waiting} decided positions have not been executed yet.")
    pending = replica.checkpoints.waiting_on()
    if pending is not None:
        lines.append(f"The checkpoint at position {pending[0]} lacks votes{_from(replica, pending[1])}.")
        others = replica.checkpoints.disagreeing(pending[0])
        if others:
            lines.append(f"The state at that position differs from the state of {_list(replica, others)}.")
    peers = replica.peers
    transfer = replica.state_transfer
    if transfer.installing is not None:
        lines.append("It is installing a snapshot that it fetched.")
    elif transfer.download is not None:
        download = transfer.download
        lines.append(
            f"It is fetching a snapshot from {names.name(download.source)}: {download.received} of "
            f"{download.head.chunks} chunks."
        )
    # Peers do not prove these positions, so this is only a hint for the operator.
    ahead = max((claim.position for claim in peers.status if claim is not None), default=0)
    if ahead > commits.position:
        lines.append(f"A peer reports position {ahead}, which is ahead.")
    absent = tuple(peer for peer in replica.settings.other_members if not peers.connected[peer])
    if absent:
        lines.append(f"There is no connection to {_list(replica, absent)}.")
        if lack := lack_of_members(replica):
            lines.append(f"{lack.capitalize()}.")
    waiting = replica.mempool.waiting_commands
    if waiting:
        lines.append(f"{waiting} commands wait for a batch.")
    if replica.mempool.idle and len(lines) == 1:
        lines.append("Nothing is pending.")
    return lines


def lack_of_members(replica: Replica) -> str:
    """Say that fewer members are connected than a decision needs; returns an empty string if there are enough."""
    settings, quorum = replica.settings, replica.settings.membership.quorum
    # Count this replica as well, unless it is a learner.
    present = settings.has_vote + sum(replica.peers.connected[peer] for peer in settings.other_members)
    if present >= quorum.quorum:
        return ""
    return f"only {present} of {quorum.members} members are connected, but {quorum.quorum} are needed to decide"


def lack_of_witnesses(replica: Replica) -> str:
    """Say how many members a replica needs before its first vote; returns an empty string if it has had them."""
    if not replica.incarnations.awaits_witnesses:
        return ""
    settings = replica.settings
    needed = settings.membership.quorum.witnesses(is_member=settings.has_vote)
    return (
        f"it has started without a log, so {needed} of the {len(settings.other_members)} other members must be up and "
        f"confirm that it had none before; {needed - replica.incarnations.missing(settings)} did"
    )


def _list(replica: Replica, members: tuple[ReplicaIndex, ...]) -> str:
    return ", ".join(replica.settings.membership.name(member) for member in members)


def _from(replica: Replica, members: tuple[ReplicaIndex, ...]) -> str:
    return f" from {_list(replica, members)}" if members else ""
