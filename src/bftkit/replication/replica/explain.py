"""Explain to an operator why a replica is not committing."""

from typing import NamedTuple

from bftkit.core.engine import EngineStatus
from bftkit.core.ids import ReplicaIndex
from bftkit.core.membership import Membership
from bftkit.replication.replica.batching.body_index import BodyIndex
from bftkit.replication.replica.batching.mempool import Mempool
from bftkit.replication.replica.batching.tracks import Tracks
from bftkit.replication.replica.context import ReplicaContext
from bftkit.replication.replica.rollback.tracker import IncarnationTracker
from bftkit.replication.replica.settings import ReplicaSettings
from bftkit.replication.replica.sync.checkpoints import Checkpoints
from bftkit.replication.replica.sync.commit_log import CommitLog
from bftkit.replication.replica.sync.peers import Peers
from bftkit.replication.replica.sync.state_transfer import StateTransfer


class ExplainedParts(NamedTuple):
    """The parts of a replica that `explain` reads."""

    incarnations: IncarnationTracker
    bodies: BodyIndex
    checkpoints: Checkpoints
    commits: CommitLog
    peers: Peers
    state_transfer: StateTransfer
    mempool: Mempool
    tracks: Tracks
    silent_clocks: tuple[ReplicaIndex, ...] = ()
    """The members whose clock readings the next batch is waiting for."""
    held: str = ""
    """Why commits are being held back, as reported by `CommitGate.problem`."""


def explain(context: ReplicaContext, status: EngineStatus, parts: ExplainedParts) -> list[str]:
    """Return human-readable lines that describe what the replica is waiting for, and from which members."""
    settings, names = context.settings, context.settings.membership
    if context.halted:
        return [f"The replica has stopped permanently: {context.halted}."]
    leader = f"led by {names.name(status.leader)}" if status.leader is not None else "without a leader"
    lines = [f"The replica is in view {status.view} ({status.mode}), {leader}; position {status.position} is decided."]
    if status.waiting_for:
        lines.append(f"The engine is waiting for {status.waiting_for}{_from(names, status.waiting_on)}.")
    if lack := lack_of_witnesses(settings, parts.incarnations):
        lines.append(f"The replica cannot vote yet: {lack}.")
    if parts.held:
        lines.append(f"{parts.held.capitalize()}.")
    if parts.bodies.missing:
        lines.append(f"The replica is fetching {len(parts.bodies.missing)} missing batch bodies.")
    if parts.checkpoints.divergence:
        lines.append(f"The replica is refusing commands: {parts.checkpoints.divergence}.")
    commits = parts.commits
    if commits.waiting:
        lines.append(f"{commits.waiting} decided positions have not been executed yet.")
    pending = parts.checkpoints.waiting_on()
    if pending is not None:
        lines.append(f"The checkpoint at position {pending[0]} lacks votes{_from(names, pending[1])}.")
        others = parts.checkpoints.disagreeing(pending[0])
        if others:
            lines.append(f"The state at that position differs from the state of {_list(names, others)}.")
    peers, transfer = parts.peers, parts.state_transfer
    if transfer.installing is not None:
        lines.append("The replica is installing a downloaded snapshot.")
    elif transfer.download is not None:
        download = transfer.download
        lines.append(
            f"The replica is fetching a snapshot from {names.name(download.source)}: {download.present} of "
            f"{download.head.chunks} chunks."
        )
    # Peers do not prove these positions, so this is only a hint for the operator.
    ahead = max((claim.position for claim in peers.status if claim is not None), default=0)
    if ahead > commits.position:
        lines.append(f"A peer reports position {ahead}, which is ahead.")
    absent = tuple(peer for peer in settings.other_members if not peers.connected[peer])
    if absent:
        lines.append(f"There is no connection to {_list(names, absent)}.")
        if lack := lack_of_members(settings, peers):
            lines.append(f"{lack.capitalize()}.")
    waiting = parts.mempool.waiting_commands
    if waiting:
        lines.append(f"{waiting} commands are waiting to be batched.")
    if parts.silent_clocks:
        lines.append(f"The next batch is waiting for clock readings{_from(names, parts.silent_clocks)}.")
    if not parts.tracks.pending and len(lines) == 1:
        lines.append("Nothing is pending.")
    return lines


def lack_of_members(settings: ReplicaSettings, peers: Peers) -> str:
    """Return an explanation if too few members are connected for a quorum, or an empty string otherwise."""
    quorum = settings.membership.quorum
    # Count this replica as well, unless it is a learner.
    present = settings.has_vote + sum(peers.connected[peer] for peer in settings.other_members)
    if present >= quorum.quorum:
        return ""
    return f"only {present} of {quorum.members} members are connected, but {quorum.quorum} are needed to decide"


def lack_of_witnesses(settings: ReplicaSettings, incarnations: IncarnationTracker) -> str:
    """Explain that voting is blocked until more peers have witnessed the new log, or return an empty string."""
    if not incarnations.awaits_witnesses:
        return ""
    needed = settings.membership.quorum.witnesses(is_member=settings.has_vote)
    return (
        f"it started without a log, so {needed} of the {len(settings.other_members)} other members must be up and "
        f"confirm that it never had one; {needed - incarnations.missing(settings)} did"
    )


def _list(names: Membership, members: tuple[ReplicaIndex, ...]) -> str:
    return ", ".join(names.name(member) for member in members)


def _from(names: Membership, members: tuple[ReplicaIndex, ...]) -> str:
    return f" from {_list(names, members)}" if members else ""
