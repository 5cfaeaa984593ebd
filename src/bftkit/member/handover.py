"""Leadership transfer: before a member stops in order, and while it is too slow to lead.

Without the first, the group would miss its leader for an election timeout. Without the second, the group would keep a
leader that cannot write or executes slowly: its heartbeats still arrive, but in the end the group waits for its
checkpoints. A transfer is only an optimisation: it takes at most `TRANSFER_TIMEOUT_MS`.
"""

from bftkit.core.ids import ReplicaIndex
from bftkit.core.inputs import TransferLeadership
from bftkit.member.context import MemberContext
from bftkit.member.disk import Disk
from bftkit.member.effects import HandedOver
from bftkit.replica.replica import Replica

TRANSFER_TIMEOUT_MS = 1_000
"""Longest time that a member waits for another leader."""

RETRY_MS = 10
"""Pause before the engine is asked again: the target may not have been up to date."""

CHECK_INTERVAL_MS = 500
"""Pause between two checks whether this member is too slow to lead."""


class Handover:
    """Hands the lead to another member, if this one leads and its engine supports that."""

    def __init__(self, context: MemberContext, replica: Replica, disk: Disk) -> None:
        self._context = context
        self._replica = replica
        self._disk = disk
        self._disk_hangs = False
        self._checks_at = context.now + CHECK_INTERVAL_MS
        self._until: int | None = None
        """When the present transfer is given up; None without one."""
        self._target: ReplicaIndex | None = None

    def check(self, *, disk_hangs: bool) -> None:
        """Begin a transfer if the disk of this member is full or hangs, or if it lags."""
        now, self._disk_hangs = self._context.now, disk_hangs
        if self._until is None and now >= self._checks_at:
            self._checks_at = now + CHECK_INTERVAL_MS
            if self._disk.is_full or disk_hangs or _lags(self._replica):
                self.begin()

    def begin(self) -> None:
        """Begin a transfer, or continue the present one; `HandedOver` follows."""
        settings = self._replica.settings
        if self._until is None and not (settings.spec.transfers_lead and _leader(self._replica) == settings.own):
            self._context.effects.append(HandedOver())
            return
        self._until = self._context.now + TRANSFER_TIMEOUT_MS
        self._try()

    def _try(self) -> None:
        context, replica = self._context, self._replica
        connected = _connected(replica)
        if self._target not in connected:
            # A member that lags would have to catch up before it could lead.
            self._target = max(connected, key=lambda peer: _progress(replica, peer), default=None)
        # This member counts as a voter only if its disk takes the record of its vote.
        voters = len(connected) + (not self._disk.is_full and not self._disk_hangs)
        can_win = voters >= replica.settings.membership.quorum.quorum and context.now < (self._until or 0)
        # Stay while there is no leader: the election may need the vote of this member.
        is_open = not replica.halted and _leader(replica) in (replica.settings.own, None)
        if can_win and is_open and self._target is not None:
            context.inputs.append(TransferLeadership(context.now, self._target))
            context.call_later(RETRY_MS, self._try)
        else:
            self._until, self._target, self._checks_at = None, None, context.now + CHECK_INTERVAL_MS
            context.effects.append(HandedOver())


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
