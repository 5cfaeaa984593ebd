"""Determine the leader to report to programs, operators and clients: the member backed by a quorum (decision 0072).

The local engine's view is not enough. An idle engine runs no timer, so a partitioned or replaced primary would report
itself as leader forever; and a rotating leader changes with every position. Members therefore exchange pings that state
which leader they back. Consensus decisions never depend on this module.
"""

from collections.abc import Callable
from typing import NamedTuple

from bftkit.core.ids import ReplicaIndex
from bftkit.core.inputs import Received
from bftkit.core.quorum import FaultModel
from bftkit.replication.member.context import MemberContext
from bftkit.replication.member.effects import AnnounceLead
from bftkit.replication.member.egress import Egress
from bftkit.replication.member.requests import Requests
from bftkit.replication.replica.messages import Ping
from bftkit.replication.replica.replica import Replica
from bftkit.replication.replica.reports import Report

PING_MS = 1_000
"""Minimum interval between pings to the same peer."""

PING_SPACING_MS = 100
"""Ping interval per peer in a large group, which limits a member to ten pings per second."""


class LeaderReport(Report, frozen=True, tag="leader"):
    """The leader has changed.

    `leader` is None if no member is backed by a quorum.
    """

    leader: str | None
    view: int


class PingResult(NamedTuple):
    """The measurements from one ping round trip."""

    round_trip_ms: int
    clock_offset_ms: int
    """How far the peer's wall clock is ahead of the local clock, accurate to half the round-trip time."""


class _Stance(NamedTuple):
    """The leadership status that a member reports in its pings."""

    epoch: int | None = None
    is_fit: bool = False
    backs: ReplicaIndex | None = None
    leads: bool = False


_UNKNOWN = _Stance()


class Leadership:
    """Tracks the current leader for events, status, metrics and client announcements."""

    def __init__(
        self,
        context: MemberContext,
        replica: Replica,
        egress: Egress,
        requests: Requests,
        read_clock: Callable[[], int],
    ) -> None:
        self._context = context
        self._replica = replica
        self._egress = egress
        self._requests = requests
        self._read_clock = read_clock
        self.leader: str | None = None
        """The name of the leader that a quorum backs, or None if there is no such leader.

        Every change emits a `LeaderReport`.
        """
        self.is_led: bool = False
        """Whether this member is following a working leader.

        In a Byzantine fault-tolerant group, the leader's messages may arrive indirectly through peers.
        """
        self.tolerated_failures: int = -1
        """Number of additional voter failures that the group can tolerate, or -1 if it has no quorum."""
        self.leaders_named: int = 0
        """Number of times that this member has recognised a new leader."""
        self.is_due: bool = False
        """Whether `update` must be called after the current inputs have been processed."""
        self.unanswered: dict[str, int] = {}
        """The send time of the oldest unanswered ping, by peer."""
        self.results: dict[str, PingResult] = {}
        """The latest ping measurement for each connected voter."""
        self._own = _UNKNOWN
        self._stances: dict[str, _Stance] = {}
        self._silent: tuple[str, ...] = ()
        self._can_vote = True
        self._findings: object = None
        """The health check results at the last `update`, stored to detect changes."""
        self._pinged_at, self._pings_at = context.now, context.now + PING_MS
        self._announced = ""

    # -- pings ------------------------------------------------------------------------------------

    def heard(self) -> list[str]:
        """Return the names of the other voters that are connected and responsive."""
        settings = self._replica.settings
        connected = (peer for peer in settings.other_members if self._replica.peers.connected[peer])
        return [name for name in map(settings.membership.name, connected) if name not in self._silent]

    def check(self, silent: tuple[str, ...], of_engine: ReplicaIndex | None, *, can_vote: bool) -> None:
        """Record the results of a health check and the engine's leader, and send pings if they are due."""
        context, settings = self._context, self._replica.settings
        self._silent, self._can_vote = silent, can_vote
        of_engine = None if settings.spec.view_for_each_position else of_engine
        self.is_due |= (silent, of_engine, self._takes_part()) != self._findings
        if context.now >= self._pings_at and not self._replica.halted:
            self._pinged_at = context.now
            self._pings_at = context.now + max(PING_MS, PING_SPACING_MS * len(settings.other_members))
            for peer in self._connected(settings.other_members):
                self.unanswered.setdefault(peer, context.now)
                self._send(peer, asks=True)

    def on_link(self, peer: str, *, is_up: bool) -> None:
        """Reset a peer's state when its connection changes, and send this member's status on a new connection."""
        self._stances.pop(peer, None)
        self.unanswered.pop(peer, None)
        self.results.pop(peer, None)
        self.is_due = True
        if is_up and self._own != _UNKNOWN:
            self._send(peer)

    def on_ping(self, event: Received) -> None:
        """Record which leader a peer backs, and respond to the ping if requested."""
        ping, peer = event.message, self._context.settings.membership.name(event.sender)
        stance = _Stance(event.epoch, ping.is_fit, ping.backs, ping.leads)
        self.is_due |= stance != self._stances.get(peer)
        self._stances[peer] = stance
        # With several pings in flight, the round-trip time would be ambiguous.
        if ping.answers and self.unanswered.pop(peer, None) == self._pinged_at:
            round_trip_ms = self._context.now - self._pinged_at
            self.results[peer] = PingResult(round_trip_ms, ping.time_ms + round_trip_ms // 2 - self._read_clock())
        if ping.asks and not self._replica.halted:
            self._send(peer, answers=True)

    def _connected(self, peers: tuple[ReplicaIndex, ...]) -> list[str]:
        """Return the names of the connected peers.

        The list is empty while the replica's new epoch is not yet durable.
        """
        replica, settings = self._replica, self._replica.settings
        if self._context.settings.epoch != settings.epoch:
            return []
        return [settings.membership.name(peer) for peer in peers if replica.peers.connected[peer]]

    def _send(self, peer: str, *, asks: bool = False, answers: bool = False) -> None:
        # Bypass the replica, because a ping must not wait for the disk.
        own, time_ms = self._own, self._read_clock() if answers else 0
        self._egress.answer(peer, Ping(own.is_fit, own.backs, own.leads, asks, answers, time_ms))

    # -- the leader -------------------------------------------------------------------------------

    def update(self) -> None:
        """Recompute which leader this member and the quorum back, and notify peers and the driver of any change."""
        self.is_due = False
        settings, heard, takes_part = self._replica.settings, self.heard(), self._takes_part()
        members, quorum = settings.membership, settings.membership.quorum
        takes_turns = settings.spec.view_for_each_position
        of_engine = None if takes_turns else self._replica.engine.status().leader
        self._findings = self._silent, of_engine, takes_part
        stances = {peer: self._stances.get(members.name(peer), _UNKNOWN) for peer in settings.other_members}
        stances = {
            peer: one for peer, one in stances.items() if one.epoch == settings.epoch and members.name(peer) in heard
        }
        is_fit = takes_part and len(heard) + settings.has_vote >= quorum.quorum
        # With crash faults, members trust a leader's own report that it can reach a quorum.
        is_trusting = settings.spec.fault_model is FaultModel.CRASH
        is_present = is_fit or (takes_part and is_trusting)
        fit = [peer for peer, one in stances.items() if one.is_fit] + [settings.own] * is_fit
        wanted = min(fit, default=None) if takes_turns else of_engine
        choice = wanted if wanted in fit and is_present and settings.has_vote else None
        others = [one.backs for one in stances.values() if one.backs is not None] if is_present else []
        leader = _backed_by(quorum.quorum, others + ([] if choice is None else [choice]))
        if leader == settings.own and choice != leader:
            leader = None  # the others still back this member, but its own engine has given up the lead
        elif leader is None and is_trusting and choice is not None and stances.get(choice, _UNKNOWN).leads:
            leader = choice
        self._name(None if leader is None else members.name(leader))
        own = _Stance(settings.epoch, is_fit, choice, leader == settings.own)
        own = own if is_present and settings.has_vote and (is_fit or choice is not None) else _UNKNOWN
        # A member whose disk hangs still answers pings, but casts no vote.
        voting = sum(one.is_fit or one.backs is not None for one in (own, *stances.values()))
        self.tolerated_failures = max(-1, voting - quorum.quorum)
        is_relayed = not is_trusting and len(others) + (choice is not None) >= quorum.weak
        self.is_led = leader is not None or (is_relayed and voting >= quorum.quorum)
        if own != self._own:
            self._own = own
            for peer in self._connected(settings.others):
                self._send(peer)

    @property
    def lacks_choice(self) -> bool:
        """Whether this member is healthy but supports no leader, because its candidate is silent or unhealthy."""
        return self._own.is_fit and self._own.backs is None

    def _takes_part(self) -> bool:
        replica = self._replica
        is_over = replica.guard.epoch_closed or not replica.epoch_end.takes_commits
        is_between = is_over or replica.settings.epoch != self._context.settings.epoch
        is_out = replica.halted or self._requests.closed or replica.incarnations.awaits_marks
        return self._can_vote and not (is_between or is_out)

    def end(self) -> LeaderReport | None:
        """Clear the leader at shutdown, and return a report if there was a leader."""
        named, self.leader = self.leader, None
        return None if named is None else self._report()

    def _name(self, leader: str | None) -> None:
        settings, effects = self._replica.settings, self._context.effects
        if leader != self.leader:
            self.leader = leader
            self.leaders_named += leader is not None
            effects.append(self._report())
        announced = "" if leader is None or settings.spec.view_for_each_position else leader
        if announced != self._announced:
            self._announced = announced
            effects.append(AnnounceLead(announced, announced == settings.name))

    def _report(self) -> LeaderReport:
        return LeaderReport(f"{self.leader or 'no member'} leads", self.leader, self._replica.engine.view)


def _backed_by(needed: int, backed: list[ReplicaIndex]) -> ReplicaIndex | None:
    """Return the member with at least `needed` backers, or None if there is no such member.

    Only the median is checked, because `needed` is a majority.
    """
    median = sorted(backed)[len(backed) // 2] if backed else None
    return median if median is not None and backed.count(median) >= needed else None
