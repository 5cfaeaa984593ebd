"""Who leads, as programs, operators and clients are told: the member that a quorum backs (decision 0072).

An engine's own opinion is not enough. Without work it runs no timer, so a primary that was cut off or replaced would
name itself for ever; and where leaders take turns, its leader changes with every position. So members tell each other
in pings whom they back. Nothing that a group decides depends on this.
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
"""Pause between two pings to one member."""

PING_SPACING_MS = 100
"""In a large group the pause is this long for each other member, so that a member sends ten pings a second at most."""


class LeaderReport(Report, frozen=True, tag="leader"):
    """The member names another leader, or none."""

    leader: str | None
    view: int


class PingResult(NamedTuple):
    """What the answer to one ping has shown."""

    round_trip_ms: int
    clock_offset_ms: int
    """How far the peer's wall clock is ahead of this member's; exact to half of the round trip."""


class _Stance(NamedTuple):
    """What a member says in its pings."""

    epoch: int | None = None
    is_fit: bool = False
    backs: ReplicaIndex | None = None
    leads: bool = False


_UNKNOWN = _Stance()


class Leadership:
    """The only source of the leader in events, status, metrics and announcements."""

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
        """The member that a quorum backs; a `LeaderReport` follows each change."""
        self.is_led: bool = False
        """Whether a leader serves this member; a Byzantine engine reaches it through others if need be."""
        self.tolerated_failures: int = -1
        """How many more voters may fail, of those that this member hears and that take part; -1 without a quorum."""
        self.leaders_named: int = 0
        """How often this member has named a leader after another one, or after none."""
        self.is_due: bool = False
        """Whether this turn must end with `update`."""
        self.unanswered: dict[str, int] = {}
        """The members that owe an answer, each with the time of its oldest open ping."""
        self.results: dict[str, PingResult] = {}
        """The last measurement of each connected voter."""
        self._own = _UNKNOWN
        self._stances: dict[str, _Stance] = {}
        self._silent: tuple[str, ...] = ()
        self._can_vote = True
        self._findings: object = None
        """What the last `update` has relied on, besides links and pings."""
        self._pinged_at, self._pings_at = context.now, context.now + PING_MS
        self._says_it_leads = False

    # -- pings ------------------------------------------------------------------------------------

    def heard(self) -> list[str]:
        """Return the other voters that are connected and answer."""
        settings = self._replica.settings
        connected = (peer for peer in settings.other_members if self._replica.peers.connected[peer])
        return [name for name in map(settings.membership.name, connected) if name not in self._silent]

    def check(self, silent: tuple[str, ...], of_engine: ReplicaIndex | None, *, can_vote: bool) -> None:
        """Take the findings of a check of health and the engine's leader; ping the voters if that is due."""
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
        """Forget what a peer has said on its last connection, and tell a new one whom this member backs."""
        self._stances.pop(peer, None)
        self.unanswered.pop(peer, None)
        self.results.pop(peer, None)
        self.is_due = True
        if is_up and self._own != _UNKNOWN:
            self._send(peer)

    def on_ping(self, event: Received) -> None:
        """Note whom a peer backs, and answer if it asks."""
        ping, peer = event.message, self._context.settings.membership.name(event.sender)
        stance = _Stance(event.epoch, ping.is_fit, ping.backs, ping.leads)
        self.is_due |= stance != self._stances.get(peer)
        self._stances[peer] = stance
        # With several open pings it is unknown which one the peer answers.
        if ping.answers and self.unanswered.pop(peer, None) == self._pinged_at:
            round_trip_ms = self._context.now - self._pinged_at
            self.results[peer] = PingResult(round_trip_ms, ping.time_ms + round_trip_ms // 2 - self._read_clock())
        if ping.asks and not self._replica.halted:
            self._send(peer, answers=True)

    def _connected(self, peers: tuple[ReplicaIndex, ...]) -> list[str]:
        """Return the names of those peers that are connected; none while the replica is an epoch ahead of the links."""
        replica, settings = self._replica, self._replica.settings
        if self._context.settings.epoch != settings.epoch:
            return []
        return [settings.membership.name(peer) for peer in peers if replica.peers.connected[peer]]

    def _send(self, peer: str, *, asks: bool = False, answers: bool = False) -> None:
        # Not through the replica: a ping must not wait for the disk.
        own, time_ms = self._own, self._read_clock() if answers else 0
        self._egress.answer(peer, Ping(own.is_fit, own.backs, own.leads, asks, answers, time_ms))

    # -- the leader -------------------------------------------------------------------------------

    def update(self) -> None:
        """Find whom this member backs, and whom a quorum backs; tell peers and the driver what has changed."""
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
        # With crash faults it is enough that the leader hears a quorum, and its word is believed.
        is_trusting = settings.spec.fault_model is FaultModel.CRASH
        is_present = is_fit or (takes_part and is_trusting)
        fit = [peer for peer, one in stances.items() if one.is_fit] + [settings.own] * is_fit
        wanted = self._preferred(fit) if takes_turns else of_engine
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

    def _preferred(self, fit: list[ReplicaIndex]) -> ReplicaIndex | None:
        """Return the first member by name; groups of a sharded cluster begin to count at different members."""
        settings = self._replica.settings
        first = settings.context.leaders.leader(0) if isinstance(settings.genesis.config.first_turn, int) else 0
        return min(fit, key=lambda member: (member < first, member), default=None)

    @property
    def lacks_choice(self) -> bool:
        """Return whether this member is fit, and can back no leader: that one is silent, or says that it is unfit."""
        return self._own.is_fit and self._own.backs is None

    def _takes_part(self) -> bool:
        replica = self._replica
        is_over = replica.guard.epoch_closed or not replica.epoch_end.takes_commits
        is_between = is_over or replica.settings.epoch != self._context.settings.epoch
        is_out = replica.halted or self._requests.closed or replica.incarnations.awaits_marks
        return self._can_vote and not (is_between or is_out)

    def end(self) -> LeaderReport | None:
        """Name no leader any more, because the member gets no further turn; return the report if that is a change."""
        named, self.leader = self.leader, None
        return None if named is None else self._report()

    def _name(self, leader: str | None) -> None:
        settings, effects = self._replica.settings, self._context.effects
        if leader != self.leader:
            self.leader = leader
            self.leaders_named += leader is not None
            effects.append(self._report())
        leads = leader == settings.name and settings.spec.fault_model is FaultModel.CRASH
        if leads != self._says_it_leads:
            self._says_it_leads = leads
            effects.append(AnnounceLead(leads))

    def _report(self) -> LeaderReport:
        return LeaderReport(f"{self.leader or 'no member'} leads", self.leader, self._replica.engine.view)


def _backed_by(needed: int, backed: list[ReplicaIndex]) -> ReplicaIndex | None:
    """Return the member that is named so often. A quorum is more than half, so only the median can be."""
    median = sorted(backed)[len(backed) // 2] if backed else None
    return median if median is not None and backed.count(median) >= needed else None
