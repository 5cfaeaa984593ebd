"""Hand over leadership before a graceful shutdown, or when this member is too slow to lead.

Without a handover, a shutdown would leave the group leaderless until a timeout. The group would also keep a leader that
cannot write or that executes slowly: its messages still arrive, but the group ends up waiting for its checkpoints.

In both cases the member announces that it is away. The engine then transfers leadership (`transfers_lead`) or skips the
member (`skips_away_members`). A handover is only an optimisation, and is abandoned after `TRANSFER_TIMEOUT_MS`.
"""

from bftkit.core.ids import ReplicaIndex
from bftkit.core.inputs import TransferLeadership
from bftkit.replication.member.context import MemberContext
from bftkit.replication.member.disk import Disk
from bftkit.replication.member.effects import Announce, HandedOver
from bftkit.replication.replica.inputs import SetAway
from bftkit.replication.replica.replica import Replica

TRANSFER_TIMEOUT_MS = 1_000
"""Maximum duration of a handover."""

RETRY_MS = 10
"""Interval between handover attempts.

An attempt can fail because the target is not up to date.
"""

CHECK_INTERVAL_MS = 500
"""Interval between checks for whether this member is too slow to lead."""

STOPPING = "the node is stopping"
"""The reason given to clients when a member refuses requests during shutdown."""


class Handover:
    """Hands over this member's leadership, if the engine supports leadership transfer or skipping."""

    def __init__(self, context: MemberContext, replica: Replica, disk: Disk) -> None:
        self._context = context
        self._replica = replica
        self._disk = disk
        self._disk_hangs = self._is_stopping = False
        self._checks_at = context.now + CHECK_INTERVAL_MS
        self._until: int | None = None
        """Deadline of the current handover, or None if no handover is in progress."""
        self._target: ReplicaIndex | None = None
        self._has_led = False

    def check(self, *, disk_hangs: bool) -> None:
        """Start a handover if this member is the leader and is lagging or has a full or stalled disk."""
        now, self._disk_hangs = self._context.now, disk_hangs
        if self._until is None and now >= self._checks_at and not self._is_stopping:
            self._checks_at = now + CHECK_INTERVAL_MS
            if (self._is_disk_stuck or _lags(self._replica)) and _leads(self._replica) and self._can_decide():
                self._begin()

    def stop(self) -> None:
        """Start or extend a leadership handover because the node is shutting down.

        The member emits `HandedOver` when the handover ends.
        """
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
        """Return whether a handover can succeed, which requires another available member and a voting quorum."""
        replica, staying = self._replica, len(_staying(self._replica))
        # This member counts as a voter only if it can persist its vote.
        voters = staying + (not self._is_disk_stuck)
        is_voting = replica.settings.has_vote and not replica.halted
        return is_voting and staying > 0 and voters >= replica.settings.membership.quorum.quorum

    def _is_needed(self) -> bool:
        """Return whether stopping now would leave client requests undecided or peers waiting for this member."""
        if not self._is_stopping:
            return False
        replica, settings = self._replica, self._replica.settings
        informed = sum(settings.membership.name(peer) in replica.peers.informed for peer in _staying(replica))
        # A quorum is enough: a silent member must not delay the shutdown, and every peer was sent the notice.
        is_unknown = settings.spec.skips_away_members and informed < settings.membership.quorum.quorum - 1
        return is_unknown or (replica.mempool.known_requests > 0 and not self._is_disk_stuck)


def _leads(replica: Replica) -> bool:
    """Return whether this member is the leader and its engine can hand over leadership permanently."""
    spec = replica.settings.spec
    can_give = spec.transfers_lead or (spec.skips_away_members and not spec.view_for_each_position)
    return can_give and replica.engine.status().leader == replica.settings.own


def _staying(replica: Replica) -> list[ReplicaIndex]:
    """List the other members that are connected and have not announced their unavailability."""
    peers, name = replica.peers, replica.settings.membership.name
    return [peer for peer in replica.settings.other_members if peers.connected[peer] and name(peer) not in peers.away]


def _lags(replica: Replica) -> bool:
    """Return whether this member's stable checkpoint trails a correct peer's by more than half a window.

    A leader proposes at most one window above its own stable checkpoint. The next leader is ahead by half a window, so
    leadership cannot oscillate; and if all members are equally slow, the leader stays.
    """
    bound = replica.checkpoints.stable.position + replica.settings.window // 2
    ahead = sum(_progress(replica, peer)[0] > bound for peer in _staying(replica))
    # With fewer claims, a Byzantine member could depose every leader.
    return ahead >= replica.settings.membership.quorum.weak


def _progress(replica: Replica, peer: ReplicaIndex) -> tuple[int, int]:
    """Return a peer's last reported stable checkpoint and decided position, as a sort key.

    The checkpoint comes first, because a member that is still replaying its log may already know all decisions.
    """
    claim = replica.peers.status[peer]
    return (-1, -1) if claim is None else (claim.stable, claim.position)
