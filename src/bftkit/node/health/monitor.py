"""The health of one node: it reports stalls and silent peers, and notifies clients whether to send commands here.

A node that is not available still accepts commands, and broadcasts them as always. Clients only prefer other members.
So a wrong judgement may cost time, but never an answer.
"""

import time
from collections import defaultdict
from contextlib import nullcontext

import anyio

from bftkit.client.admin_messages import AVAILABILITY, AdminResponse
from bftkit.node.apply_loop import ApplyLoop
from bftkit.node.components import NodeComponents
from bftkit.node.events import PeerSilent, QuorumLost, Stalled, StallEnded
from bftkit.node.health.catching_up import CatchingUp
from bftkit.node.health.stalls import STALL_S, Duration, StallSampler
from bftkit.node.health.stand_in import StandIn
from bftkit.node.monitoring.event_stream import NodeEvents
from bftkit.node.replica_loop import ReplicaLoop

CHECK_S = 0.1
"""Pause between two checks."""

CATCHING_UP = "it is catching up"
HEARS_TOO_FEW = "it hears too few members"
"""Reasons for which a node is not available, besides a stall."""


class HealthMonitor:
    """Checks one node at regular intervals."""

    def __init__(self, parts: NodeComponents, loop: ReplicaLoop, application: ApplyLoop, events: NodeEvents) -> None:
        self._replica = loop.replica
        self._deferred = loop.deferred
        self._port = parts.port
        self._may_block = parts.may_block
        self._events = events
        self.stalls: StallSampler = StallSampler(lambda: loop.running_sync, lambda: application.executor.runner.running)
        """The work of this node that does not end."""
        self.silent_peers: tuple[str, ...] = ()
        """Connected members that owe this node their status."""
        self._catching_up = CatchingUp()
        self._silences = defaultdict[str, Duration](Duration)
        self._claims: dict[str, object] = {}
        self._without_quorum = Duration()
        self._had_quorum = self._is_stall_reported = False
        self._led_in: tuple[int, int] | None = None
        """Epoch and view in which this node led at the last check."""
        self._problem: str | None = None
        self._announce(CATCHING_UP)

    async def run(self) -> None:
        """Check until cancelled."""
        stand_in = StandIn(self.stalls, None if self._port is None else self._port.listener, self._log_stall)
        # An embedded node does no blocking work on the event loop, which belongs to its program.
        with stand_in.watching() if self._may_block else nullcontext():
            while True:
                stand_in.beats += 1
                self.check(time.monotonic())
                await anyio.sleep(CHECK_S)

    def check(self, now_s: float) -> None:
        """Publish what has changed since the last check, and notify the clients."""
        stall = self.stalls.sample(now_s)
        if bool(stall) != self._is_stall_reported:
            self._is_stall_reported = bool(stall)
            self._events.publish(Stalled(stall) if stall else StallEnded())
        # A node that is stalled sends no status, and so cannot expect any.
        self._check_peers(now_s, expects_answers=not stall and not self._replica.halted)
        heard = self._heard()
        has_quorum = self._check_quorum(now_s, heard)
        self._check_leadership()
        self._check_position()
        is_behind = self._catching_up.is_behind or not self._catching_up.is_known
        self._announce(stall or (HEARS_TOO_FEW if not has_quorum else CATCHING_UP if is_behind else ""))
        # Where leaders take turns, the group would wait for this member in each of its turns.
        settings = self._replica.settings
        is_needed = self._catching_up.is_known and len(heard) < settings.membership.quorum.quorum
        self._deferred.delays_votes = is_behind and settings.spec.view_for_each_position and not is_needed

    @property
    def is_available(self) -> bool:
        """Return whether the last check found this node not stalled, in contact with a quorum, and caught up."""
        return not self._problem

    def disk_hangs(self) -> bool:
        """Return whether a sync of the log was stalled at the last check."""
        return self.stalls.disk_hangs

    def explain(self) -> list[str]:
        """Return sentences about the problems that the last check has found."""
        sentences = [f"It is stalled: {self.stalls.reason}."] if self.stalls.reason else []
        if self.silent_peers:
            sentences.append(f"It hears nothing from {', '.join(self.silent_peers)}, although there is a connection.")
        return sentences

    def _log_stall(self, reason: str) -> None:
        """Log a stall from the stand-in's thread."""
        if not self._is_stall_reported:
            self._is_stall_reported = True
            self._events.log(Stalled(reason))

    def _announce(self, problem: str) -> None:
        is_news = self._problem is None or bool(problem) != bool(self._problem)
        self._problem = problem
        if self._port is not None and is_news:
            self._port.announce(AdminResponse(AVAILABILITY, not problem, problem.encode()))

    def _check_peers(self, now_s: float, *, expects_answers: bool) -> None:
        """Find the members that send no status although theirs differs: `Peers` asks for it several times a second."""
        peers, settings = self._replica.peers, self._replica.settings
        own, silent = peers.own_status(), list[str]()
        limit_s = max(STALL_S, 4 * settings.tuning.progress_ms / 1000)
        for peer in settings.other_members:
            name, claim = settings.membership.name(peer), peers.status[peer]
            # Each status that arrives is a new object, also if it equals the last one.
            owes = expects_answers and peers.connected[peer] and claim != own and claim is self._claims.get(name)
            self._claims[name] = claim
            if self._silences[name].sample(owes or None, now_s) >= limit_s:
                silent.append(name)
                if name not in self.silent_peers:
                    self._events.publish(PeerSilent(name))
        self.silent_peers = tuple(silent)

    def _heard(self) -> list[str]:
        settings = self._replica.settings
        connected = (peer for peer in settings.other_members if self._replica.peers.connected[peer])
        return [name for name in map(settings.membership.name, connected) if name not in self.silent_peers]

    def _check_quorum(self, now_s: float, heard: list[str]) -> bool:
        """Return whether this node hears enough members to decide; report it if that has ended."""
        settings = self._replica.settings
        quorum = settings.membership.quorum
        has_quorum = len(heard) + settings.has_vote >= quorum.quorum
        is_news = self._had_quorum and not self._replica.halted  # a frozen node has disconnected by itself
        if self._without_quorum.sample(None if has_quorum else True, now_s) >= STALL_S and is_news:
            self._had_quorum = False
            whom = f"only {', '.join(heard)}" if heard else "no other member"
            self._events.publish(QuorumLost(f"it hears {whom}, and {quorum.quorum} members are needed to decide"))
        self._had_quorum |= has_quorum
        return has_quorum

    def _check_leadership(self) -> None:
        """Report a leader that has stepped down within its view, as check-quorum makes it do (Raft §6.2)."""
        settings, status = self._replica.settings, self._replica.engine.status()
        place = settings.epoch, status.view
        if status.leader is None and self._led_in == place and not settings.spec.view_for_each_position:
            self._events.publish(QuorumLost("too few members have answered in time, so it no longer leads"))
        self._led_in = place if status.leader == settings.own else None

    def _check_position(self) -> None:
        settings, commits = self._replica.settings, self._replica.commits
        quorum, statuses = settings.membership.quorum, self._replica.peers.status
        claims = [claim.position for peer in settings.other_members if (claim := statuses[peer]) is not None]
        if len(claims) + settings.has_vote >= quorum.quorum:
            # The f highest claims may be lies.
            proven = sorted(claims, reverse=True)[quorum.weak - 1 :]
            self._catching_up.check(max([commits.position, *proven]), commits.complete_through, commits.executed)
