"""Run one Twins scenario on bare engines, and check the safety rules at each step.

During the scenario, a message belongs to the view that it names, or else to the latest view that its sender has named,
and is delivered only within one block of that view. Decided positions and checkpoints are not delivered at all. Since
an engine may keep its leader, each view is ended by force: after a while the leader's messages are dropped, and every
member gets new work, so that its watchdog sends `SuspectLeader`. View-change messages are then delivered to all.
Afterwards the network heals, honest members lead in turn, and every batch must be decided everywhere.
"""

import traceback
from collections.abc import Callable
from typing import Any

import msgspec

from bftkit.core.checkpoint import CheckpointCertificate
from bftkit.core.engine import EngineSpec
from bftkit.core.ids import ReplicaIndex
from bftkit.core.log import CommitEntry
from bftkit.plugins import load_engine
from bftkit.testing.engines.group import START, EngineGroup
from bftkit.testing.engines.instance import GroupSettings
from bftkit.testing.engines.message_kinds import sort_of
from bftkit.testing.engines.twins_scenarios import TwinsScenario, instance_name
from bftkit.testing.violation import Violation

_LEARNT = (CommitEntry, CheckpointCertificate)
"""Payload types that are withheld until the network heals."""

_INTERVAL = 12
"""The checkpoint interval, of about four views. A stable checkpoint hides the faults of a view change below it."""


class TwinsTiming(msgspec.Struct, frozen=True):
    """The timing of a Twins scenario, in virtual milliseconds."""

    delay_ms: tuple[int, int] = (1, 3)
    """Minimum and maximum message delay."""
    slice_ms: int = 40
    """How long a leader's messages are delivered, measured from its first message in the view."""
    wait_ms: int = 600
    """How long the other members wait for the leader, measured from the first message in the view."""
    timeout_ms: int = 30_000
    """Maximum duration of a view before the scenario ends early."""
    bound_ms: int = 60_000
    """Timeout for deciding all batches after the network has healed."""
    seed: int = 0
    """Seed for the random message delays."""


class TwinsCase(msgspec.Struct, frozen=True):
    """The outcome of one scenario."""

    problem: str | None
    """A description of the violation, or None if the scenario passed."""
    views: int
    """Number of scenario views that were reached."""
    events: int
    """Number of inputs that the engines handled."""
    commits: int
    """Number of distinct positions that honest instances decided."""
    trace: tuple[str, ...] = ()
    """The events of the run, if `traced` was set."""


def run_twins_case(
    engine: str | EngineSpec,
    scenario: TwinsScenario,
    *,
    options: Any = None,
    timing: TwinsTiming | None = None,
    traced: bool = False,
) -> TwinsCase:
    """Run one Twins scenario on bare engines.

    An exception from the engine counts as a violation, because `step` must never raise.
    """
    spec = load_engine(engine) if isinstance(engine, str) else engine
    play = _Play(spec, scenario, options, timing or TwinsTiming(), traced=traced)
    problem: str | None = None
    try:
        play.play()
    except Violation as violation:
        problem = str(violation)
    except Exception as error:
        place = traceback.extract_tb(error.__traceback__)[-1]
        problem = f"{type(error).__name__}: {error} ({place.name}, {place.filename}:{place.lineno})"
    group = play.group
    reached = min(play.frontier + 1, len(scenario.views))
    return TwinsCase(problem, reached, group.steps, len(group.decided), tuple(group.trace))


class ScenarioLeaders:
    """A leader schedule that follows the scenario, and rotates among honest members after the scenario's views."""

    def __init__(self, scenario: TwinsScenario) -> None:
        self._views = scenario.views
        self._others = range(scenario.twins, scenario.members) or range(scenario.members)

    def leader(self, view: int) -> ReplicaIndex:
        """Return the leader of a view, counted from 0."""
        return self._views[view].leader if 0 <= view < len(self._views) else self._others[view % len(self._others)]


_VIEWS = ("view", "term", "round")
"""Field names that different protocols use for a message's view number."""


def named_view(what: Any) -> int | None:
    """Return a message's view in the engine's numbering, or None if the message has no view."""
    return next((view for name in _VIEWS if (view := getattr(what, name, None)) is not None), None)


class _Play:
    """Drives a group of engines through one Twins scenario."""

    def __init__(
        self, spec: EngineSpec, scenario: TwinsScenario, options: Any, timing: TwinsTiming, *, traced: bool
    ) -> None:
        self._scenario = scenario
        self._views = scenario.views
        self._identity = scenario.identity
        self._timing = timing
        leaders = ScenarioLeaders(scenario)
        settings = GroupSettings(options=options, interval=_INTERVAL, leaders=leaders, invariants=True, traced=traced)
        self.group = EngineGroup(spec, scenario.members, timing.seed, identity=self._identity, settings=settings)
        for instance in self.group.instances:
            instance.name = instance_name(scenario, instance.number)
        begin = spec.build(self.group.instances[0].context, self.group.genesis, START, ())
        self._first = begin.status().view
        """The engine's initial view number, which is 0 or 1 depending on the protocol."""
        self.group.delay_ms = timing.delay_ms
        self.group.deliverable = self._passes
        self.frontier = -1
        """The highest view seen in any message."""
        self._entered_at = 0
        """Virtual time at which the `frontier` view was first seen."""
        self._named = [-1] * scenario.instances
        """The highest view in which each instance has sent a message."""
        self._ended = [False] * len(scenario.views)
        self._whole = False
        self._batches: list[bytes] = []
        """Digests of all batches that were submitted."""

    def play(self) -> None:
        """Run all views, heal the network, and wait until every batch is decided.

        Raises:
            Violation: An engine violates safety or fails to make progress.
        """
        group, timing = self.group, self._timing
        group.start()
        if self.frontier < 0:
            self._enter(0)
        while self.frontier < len(self._views) and group.now - self._entered_at < timing.timeout_ms:
            group.run(timing.slice_ms)
        self._whole = True
        self._hand_out("last")
        end = group.now + timing.bound_ms
        while not self._all_ordered():
            if group.now >= end:
                raise Violation(
                    "\n".join([f"timed out after {timing.bound_ms} ms with undecided batches:", *group.states()])
                )
            group.run(timing.slice_ms)

    def _all_ordered(self) -> bool:
        honest = (instance for instance in self.group.instances if instance.honest)
        return all(digest in one.decided for one in honest for digest in self._batches)

    # -- what passes ------------------------------------------------------------------------------

    def _passes(self, sender: int, receiver: int, what: Any) -> bool:
        """Return whether the scenario allows a payload to be delivered.

        Twins never receive each other's messages, because a member does not connect to itself.
        """
        view = self._view_of(sender, what)
        if view is None:
            view = max(self._named[sender], 0)
        elif view > self._named[sender]:
            self._name(sender, view)
        if self._identity[sender] == self._identity[receiver]:
            return False
        if self._whole or isinstance(what, _LEARNT):
            return self._whole
        if view >= len(self._views):
            return True
        rule, ended = self._views[view], self._ended[view]
        is_silenced = ended and self._identity[sender] == rule.leader
        return not is_silenced and rule.delivers(sender, receiver, sort_of(type(what)), has_ended=ended)

    def _view_of(self, sender: int, what: Any) -> int | None:
        """Return a message's view relative to the start of the scenario, or None.

        The sender's view is the limit, because a message may name one of the many rounds of a view.
        """
        named = named_view(what)
        return None if named is None else max(0, min(named, self.group.instances[sender].engine.view) - self._first)

    # -- events of a view ---------------------------------------------------------------------

    def _name(self, instance: int, view: int) -> None:
        """Record an instance's first message in a view."""
        self._named[instance] = view
        if view > self.frontier:
            self._enter(view)
        if view < len(self._views) and self._identity[instance] == self._views[view].leader:
            leader = self.group.of_identity[self._views[view].leader]
            if all(self._named[one.number] >= view for one in leader):
                self._plan(self._timing.slice_ms, self._end, view)

    def _enter(self, view: int) -> None:
        """Schedule the events of a newly seen view, and mark any skipped views as ended."""
        for skipped in range(self.frontier + 1, min(view, len(self._views))):
            self._ended[skipped] = True
        self.frontier, self._entered_at = view, self.group.now
        if view < len(self._views):
            self._plan(0, self._begin, view)
            self._plan(self._timing.wait_ms, self._end, view)

    def _plan(self, delay: int, action: Callable[[int], None], view: int) -> None:
        # The event belongs to the scenario. It names an instance only because every event has one.
        self.group.after_any_life(delay, lambda *_: action(view), self.group.instances[0])

    def _begin(self, view: int) -> None:
        """Submit new batches at the start of a view."""
        self._hand_out(f"a{view}", f"b{view}")

    def _end(self, view: int) -> None:
        """End a view by silencing its leader, performing any planned restart, and submitting a new batch."""
        if self._ended[view] or self._whole:
            return
        self._ended[view] = True
        restart = self._views[view].restart
        if restart is not None:
            self.group.crash(restart)
            self.group.restart(restart, memory=not self._scenario.is_twin(restart))
        self._hand_out(f"c{view}")

    # -- batches ----------------------------------------------------------------------------------

    def _hand_out(self, *names: str) -> None:
        """Give new batches to every instance, ahead of its older work, so that each view has values of its own.

        The two instances of a twin receive the batches in opposite orders, which makes the member equivocate.
        """
        refs = tuple(map(self.group.batch, names))
        self._batches += (ref.digest for ref in refs)
        for instance in self.group.instances:
            own = refs[::-1] if instance.number >= self._scenario.members else refs
            instance.prefer(own)
            self.group.add_bodies(instance, own)
