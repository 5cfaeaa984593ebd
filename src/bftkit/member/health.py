"""The health of one member: it reports silent peers and a lost quorum, and tells clients whether to send commands here.

A member that is not available still accepts commands, and broadcasts them as always. Clients only prefer other members.
So a wrong judgement may cost time, but never an answer.
"""

from collections import defaultdict

from bftkit.core.quorum import FaultModel
from bftkit.member.catching_up import CatchingUp
from bftkit.member.context import MemberContext
from bftkit.member.effects import Announce, AnnounceLead, Sampled
from bftkit.member.egress import Egress
from bftkit.member.handover import Handover
from bftkit.replica.replica import Replica
from bftkit.replica.reports import Report

CHECK_MS = 100
"""Pause between two checks."""

STALL_MS = 2_000
"""How long one piece of work may take, a peer be silent or a quorum be missing, before that is reported."""

LONGEST_STEP_MS = 500
"""Most time that counts between two samples: if the whole process was suspended, no work and no peer is to blame."""

CATCHING_UP = "it is catching up"
HEARS_TOO_FEW = "it hears too few members"
"""Reasons for which a member is not available, besides a stall."""


class PeerSilentReport(Report, frozen=True, tag="peer silent"):
    """A connected member has owed its status for seconds."""

    peer: str


class QuorumLostReport(Report, frozen=True, tag="quorum lost"):
    """The member hears too few others to decide or to lead."""


class Duration:
    """For how long successive samples have been equal."""

    def __init__(self) -> None:
        self._value: object = None
        self._sampled_ms = self._milliseconds = 0

    def sample(self, value: object, now_ms: int) -> int:
        """Return for how many milliseconds the samples have had this value; 0 for None."""
        is_same = value is not None and value == self._value
        self._milliseconds = self._milliseconds + min(now_ms - self._sampled_ms, LONGEST_STEP_MS) if is_same else 0
        self._value, self._sampled_ms = value, now_ms
        return self._milliseconds


class Health:
    """Judges one member at each of its driver's samples."""

    def __init__(self, context: MemberContext, replica: Replica, egress: Egress, handover: Handover) -> None:
        self._context = context
        self._replica = replica
        self._egress = egress
        self._handover = handover
        self.problem: str = CATCHING_UP
        """Why the member is not available; empty if it is not stalled, hears a quorum, has caught up, and answers."""
        self.silent_peers: tuple[str, ...] = ()
        """Connected members that owe this one their status."""
        self._catching_up = CatchingUp()
        self._silences = defaultdict[str, Duration](Duration)
        self._claims: dict[str, object] = {}
        self._without_quorum = Duration()
        self._had_quorum = self._says_it_leads = False
        self._led_in: tuple[int, int] | None = None
        """Epoch and view in which this member led at the last check."""

    def check(self, sample: Sampled) -> None:
        """Report what has changed since the last check, and notify the clients."""
        effects, stall = self._context.effects, sample.stall
        # A member that is stalled sends no status, and so cannot expect any.
        self._check_peers(expects_answers=not stall and not self._replica.halted)
        heard = self._heard()
        has_quorum = self._check_quorum(heard)
        self._check_leadership()
        self._check_position()
        is_behind = self._catching_up.is_behind or not self._catching_up.is_known
        problem = stall or (HEARS_TOO_FEW if not has_quorum else CATCHING_UP if is_behind else self._replica.doubt())
        if bool(problem) != bool(self.problem):
            effects.append(Announce(problem))
        self.problem = problem
        # Where leaders take turns, the group would wait for this member in each of its turns.
        settings = self._replica.settings
        is_needed = self._catching_up.is_known and len(heard) < settings.membership.quorum.quorum
        self._egress.delay_votes(is_wanted=is_behind and settings.spec.view_for_each_position and not is_needed)
        self._handover.check(disk_hangs=sample.disk_hangs)

    def _check_peers(self, *, expects_answers: bool) -> None:
        """Find the members that send no status although theirs differs: `Peers` asks for it several times a second."""
        peers, settings = self._replica.peers, self._replica.settings
        own, silent = peers.own_status(), list[str]()
        limit_ms = max(STALL_MS, 4 * settings.tuning.progress_ms)
        for peer in settings.other_members:
            name, claim = settings.membership.name(peer), peers.status[peer]
            # Each status that arrives is a new object, also if it equals the last one.
            owes = expects_answers and peers.connected[peer] and claim != own and claim is self._claims.get(name)
            self._claims[name] = claim
            if self._silences[name].sample(owes or None, self._context.now) >= limit_ms:
                silent.append(name)
                if name not in self.silent_peers:
                    self._context.effects.append(PeerSilentReport(f"{name} does not answer", name))
        self.silent_peers = tuple(silent)

    def _heard(self) -> list[str]:
        settings = self._replica.settings
        connected = (peer for peer in settings.other_members if self._replica.peers.connected[peer])
        return [name for name in map(settings.membership.name, connected) if name not in self.silent_peers]

    def _check_quorum(self, heard: list[str]) -> bool:
        """Return whether this member hears enough members to decide; report it if that has ended."""
        settings = self._replica.settings
        quorum = settings.membership.quorum
        has_quorum = len(heard) + settings.has_vote >= quorum.quorum
        is_news = self._had_quorum and not self._replica.halted  # a frozen member has disconnected by itself
        if self._without_quorum.sample(None if has_quorum else True, self._context.now) >= STALL_MS and is_news:
            self._had_quorum = False
            whom = f"only {', '.join(heard)}" if heard else "no other member"
            self._context.effects.append(
                QuorumLostReport(f"it hears {whom}, and {quorum.quorum} members are needed to decide")
            )
        self._had_quorum |= has_quorum
        return has_quorum

    def _check_leadership(self) -> None:
        """Report a leader that has stepped down within its view, as check-quorum makes it do (Raft §6.2)."""
        settings, status = self._replica.settings, self._replica.engine.status()
        place = settings.epoch, status.view
        # At the end of an epoch the followers leave first, for the next one.
        stepped_down = status.leader is None and self._led_in == place and self._replica.epoch_end.takes_commits
        if stepped_down and not settings.spec.view_for_each_position:
            self._context.effects.append(
                QuorumLostReport("too few members have answered in time, so it no longer leads")
            )
        self._led_in = place if status.leader == settings.own else None
        leads = self._led_in is not None and settings.spec.fault_model is FaultModel.CRASH
        if leads != self._says_it_leads:
            self._says_it_leads = leads
            self._context.effects.append(AnnounceLead(leads))

    def _check_position(self) -> None:
        settings, commits = self._replica.settings, self._replica.commits
        quorum, statuses = settings.membership.quorum, self._replica.peers.status
        claims = [claim.position for peer in settings.other_members if (claim := statuses[peer]) is not None]
        if len(claims) + settings.has_vote >= quorum.quorum:
            # The f highest claims may be lies.
            proven = sorted(claims, reverse=True)[quorum.weak - 1 :]
            self._catching_up.check(max([commits.position, *proven]), commits.complete_through, commits.executed)
