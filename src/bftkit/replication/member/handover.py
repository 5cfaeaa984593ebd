"""Handover: before a member stops in order, and while it is too slow to lead.

Without the first, the group would miss its leader for a timeout. Without the second, the group would keep a leader that
cannot write or executes slowly: its messages still arrive, but in the end the group waits for its checkpoints.

In both cases the member tells the others that it is away. An engine then transfers the lead (`transfers_lead`), or
skips the member (`skips_away_members`). A handover is only an optimisation: it takes at most `TRANSFER_TIMEOUT_MS`.
"""

import msgspec

from bftkit.core.ids import ReplicaIndex
from bftkit.core.inputs import TransferLeadership
from bftkit.replication.member.context import MemberContext
from bftkit.replication.member.disk import Disk
from bftkit.replication.member.effects import Announce, HandedOver
from bftkit.replication.replica.inputs import SetAway
from bftkit.replication.replica.replica import Replica

TRANSFER_TIMEOUT_MS = 1_000
"""Longest time that a handover takes."""

RETRY_MS = 10
"""Pause before the engine and the members are asked again: the target may not have been up to date."""

CHECK_INTERVAL_MS = 500
"""Pause between two checks whether this member is too slow to lead."""

STOPPING = "the node is stopping"
"""Why a member takes no more requests."""


class Handover:
    """Lets the group go on without this member, as far as its engine supports that."""

    def __init__(self, context: MemberContext, replica: Replica, disk: Disk) -> None:
        self._context = context
        self._replica = replica
        self._disk = disk
        self._disk_hangs = self._is_stopping = False
        self._checks_at = context.now + CHECK_INTERVAL_MS
        self._until: int | None = None
        """When the present handover is given up; None without one."""
        self._target: ReplicaIndex | None = None
        self._has_led = False
        self._checks_as_deputy = 0

    def check(self, *, disk_hangs: bool) -> None:
        """Begin a handover if this member leads, and its disk is full or hangs, or it lags."""
        now, self._disk_hangs = self._context.now, disk_hangs
        if self._until is None and now >= self._checks_at and not self._is_stopping:
            self._checks_at = now + CHECK_INTERVAL_MS
            if (self._is_disk_stuck or _lags(self._replica)) and _leads(self._replica) and self._can_decide():
                self._begin()
            elif self._replica.settings.genesis.config.first_turn is not msgspec.UNSET:
                self._return_lead()

    def _return_lead(self) -> None:
        """Give the lead to the epoch's first leader once that has caught up, so that leaders stay spread."""
        replica, first = self._replica, self._replica.settings.context.leaders.leader(0)
        if not replica.settings.spec.transfers_lead or not replica.peers.connected[first]:
            self._checks_as_deputy = 0
        elif _leads(replica) and first in _staying(replica):
            if _progress(replica, first)[0] < replica.checkpoints.stable.position:
                return
            self._checks_as_deputy += 1
            # Exponential backoff: that member may be too slow to take the lead, or to keep it.
            if self._checks_as_deputy.bit_count() == 1:
                self._context.inputs.append(TransferLeadership(self._context.now, first))

    def stop(self) -> None:
        """Begin the handover before a stop, or continue the present one; `HandedOver` follows."""
        self._is_stopping = True
        self._context.effects.append(Announce(STOPPING))
        self._begin()

    def _begin(self) -> None:
        self._until, self._has_led = self._context.now + TRANSFER_TIMEOUT_MS, False
        self._try()

    def _try(self) -> None:
        context, replica = self._context, self._replica
        if self._until is None:
            return
        leads = _leads(replica)
        self._has_led |= leads
        # Stay while there is no leader: the election may need the vote of this member.
        is_open = leads or (self._has_led and replica.engine.status().leader is None)
        goes_on = context.now < self._until and self._can_decide() and (is_open or self._is_needed())
        context.inputs.append(SetAway(context.now, goes_on or self._is_stopping, early=self._is_disk_stuck))
        if not goes_on:
            self._until, self._target, self._checks_at = None, None, context.now + CHECK_INTERVAL_MS
            if self._is_stopping:
                context.effects.append(HandedOver())
            return
        if is_open and replica.settings.spec.transfers_lead:
            if self._target not in (staying := _staying(replica)):
                # A member that lags would have to catch up before it could lead.
                self._target = max(staying, key=lambda peer: _progress(replica, peer))
            context.inputs.append(TransferLeadership(context.now, self._target))
        context.call_later(RETRY_MS, self._try)

    @property
    def _is_disk_stuck(self) -> bool:
        return self._disk.is_full or self._disk_hangs

    def _can_decide(self) -> bool:
        """Return whether another member stays, and a quorum can vote; if not, waiting would be in vain."""
        replica, staying = self._replica, len(_staying(self._replica))
        # This member counts as a voter only if its disk takes the record of its vote.
        voters = staying + (not self._is_disk_stuck)
        is_voting = replica.settings.has_vote and not replica.halted
        return is_voting and staying > 0 and voters >= replica.settings.membership.quorum.quorum

    def _is_needed(self) -> bool:
        """Return whether a stop now would leave requests of clients undecided, or members waiting for this one."""
        if not self._is_stopping:
            return False
        replica, settings = self._replica, self._replica.settings
        informed = sum(settings.membership.name(peer) in replica.peers.informed for peer in _staying(replica))
        # Not all of them: a silent member must not delay the stop, and the others have been sent the same.
        is_unknown = settings.spec.skips_away_members and informed < settings.membership.quorum.quorum - 1
        return is_unknown or (replica.mempool.known_requests > 0 and not self._is_disk_stuck)


def _leads(replica: Replica) -> bool:
    """Return whether this member leads, and its engine could give the lead to another one for good."""
    spec = replica.settings.spec
    can_give = spec.transfers_lead or (spec.skips_away_members and not spec.view_for_each_position)
    return can_give and replica.engine.status().leader == replica.settings.own


def _staying(replica: Replica) -> list[ReplicaIndex]:
    """List the other members that are connected and not away."""
    peers, name = replica.peers, replica.settings.membership.name
    return [peer for peer in replica.settings.other_members if peers.connected[peer] and name(peer) not in peers.away]


def _lags(replica: Replica) -> bool:
    """Return whether a correct member's stable checkpoint is more than half a window ahead.

    A leader proposes at most one window above its own stable checkpoint. The next leader is ahead by half a window, so
    leadership cannot oscillate; and if all members are equally slow, the leader stays.
    """
    bound = replica.checkpoints.stable.position + replica.settings.window // 2
    ahead = sum(_progress(replica, peer)[0] > bound for peer in _staying(replica))
    # With fewer claims, a Byzantine member could depose every leader.
    return ahead >= replica.settings.membership.quorum.weak


def _progress(replica: Replica, peer: ReplicaIndex) -> tuple[int, int]:
    """Return the positions that a member has last reported: its stable checkpoint, then its last decision.

    The checkpoint counts first: a member that still executes its log again may know as many decisions as the others.
    """
    claim = replica.peers.status[peer]
    return (-1, -1) if claim is None else (claim.stable, claim.position)
