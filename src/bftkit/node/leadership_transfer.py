"""Leadership transfer: before a node stops in order, and while it is too slow to lead.

Without the first, the group would miss its leader for an election timeout. Without the second, the group would keep a
leader that cannot write or executes slowly: its heartbeats still arrive, but in the end the group waits for its
checkpoints. A transfer is only an optimisation: it takes at most `TRANSFER_TIMEOUT_S`.
"""

from collections.abc import Callable

import anyio

from bftkit.clock import Clock
from bftkit.core.ids import ReplicaIndex
from bftkit.core.inputs import SuspectLeader, TransferLeadership
from bftkit.node.replica_loop import ReplicaLoop
from bftkit.replica.replica import Replica

TRANSFER_TIMEOUT_S = 1.0
"""Longest time that a node waits for another leader."""
RETRY_S = 0.01
"""Pause before the engine is asked again: the target may not have been up to date."""
CHECK_INTERVAL_S = 0.5
"""Pause between two checks whether this node is too slow to lead."""


async def transfer_leadership(loop: ReplicaLoop, clock: Clock, *, disk_hangs: bool = False) -> None:
    """Wait until another member leads, if this node leads and its engine supports transfers."""
    replica, own = loop.replica, loop.replica.settings.own
    if not replica.settings.spec.transfers_lead or _leader(replica) != own:
        return
    target: ReplicaIndex | None = None
    with anyio.move_on_after(TRANSFER_TIMEOUT_S):
        # Stay while there is no leader: the election may need the vote of this node.
        while not replica.halted and _leader(replica) in (own, None):
            connected = _connected(replica)
            # This node counts as a voter only if its disk takes the record of its vote.
            voters = len(connected) + (not loop.disk_is_full and not disk_hangs)
            if voters < replica.settings.membership.quorum.quorum:
                return  # no member could win an election
            if target not in connected:
                # A member that lags would have to catch up before it could lead.
                target = max(connected, key=lambda peer: _progress(replica, peer), default=None)
            if target is None:
                return
            loop.handle(TransferLeadership(clock.now_ms(), target))
            await anyio.sleep(RETRY_S)


async def transfer_leadership_if_slow(loop: ReplicaLoop, clock: Clock, disk_hangs: Callable[[], bool]) -> None:
    """Transfer leadership whenever the disk of this node is full or hangs, or it lags; runs until cancelled."""
    while True:
        await anyio.sleep(CHECK_INTERVAL_S)
        if loop.disk_is_full or disk_hangs() or _lags(loop.replica):
            await transfer_leadership(loop, clock, disk_hangs=disk_hangs())


def suspect_leader(loop: ReplicaLoop, clock: Clock, name: str) -> None:
    """Tell the engine that a debt delays a member's proposals, if it can use that."""
    settings = loop.replica.settings
    member = settings.membership.voter(name)
    if member is not None and settings.spec.suspects_leaders:
        loop.handle(SuspectLeader(clock.now_ms(), member))


def _leader(replica: Replica) -> ReplicaIndex | None:
    return replica.engine.status().leader


def _connected(replica: Replica) -> list[ReplicaIndex]:
    return [peer for peer in replica.settings.other_members if replica.peers.connected[peer]]


def _lags(replica: Replica) -> bool:
    """Return whether another member's stable checkpoint is more than half a window ahead.

    A leader proposes at most one window above its own stable checkpoint. The next leader is ahead by half a window, so
    leadership cannot oscillate; and if all members are equally slow, the leader stays.
    """
    bound = replica.checkpoints.stable.position + replica.settings.window // 2
    return any(_progress(replica, peer)[0] > bound for peer in _connected(replica))


def _progress(replica: Replica, peer: ReplicaIndex) -> tuple[int, int]:
    """Return the positions that a member has last reported: its stable checkpoint, then its last decision.

    The checkpoint counts first: a member that still executes its log again may know as many decisions as the others.
    """
    claim = replica.peers.status[peer]
    return (-1, -1) if claim is None else (claim.stable, claim.position)
