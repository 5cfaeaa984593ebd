"""Run one Twins scenario on full replicas during a reconfiguration.

First all members prepare for the next epoch. The command that ends the current epoch is created when the first view of
the scenario begins, so the scenario decides whether and where it is ordered, and which members receive it. Members are
those of the simulator, with log, disk and clients, and its checkers apply. Afterwards the network heals: all honest
members must enter the same next epoch and make progress there.
"""

from typing import Any

import msgspec

from bftkit.core.engine import EngineSpec
from bftkit.protocol.reconfig.change import Change, config_after
from bftkit.replication.replica.messages import ReadyVote
from bftkit.testing.byzantine.members import TWINS
from bftkit.testing.byzantine.message_kinds import sort_of
from bftkit.testing.checks.safety import Violation
from bftkit.testing.engine_specs import scripted_options, short_timeouts
from bftkit.testing.engines.twins_run import ScenarioLeaders, TwinsCase, named_view
from bftkit.testing.engines.twins_scenarios import VIEW_CHANGES, TwinsScenario
from bftkit.testing.faults.profile import Profile
from bftkit.testing.faults.reconfigurations import with_distinct_timeouts
from bftkit.testing.sim.network import EpochMessage
from bftkit.testing.sim.node import SimulatedNode
from bftkit.testing.sim.world import World
from bftkit.testing.simulation import settle

LOAD = Profile(clients=2, envelopes=12, think_ms=60, checkpoint_interval=2, snapshot_positions=8, segment_bytes=4_096)
"""Client load during the reconfiguration."""

ASKED_US = 60_000
"""Virtual time at which the operators request the reconfiguration, late enough for all members to be connected."""

SLICE_US = 40_000
"""How long a leader's messages are delivered, measured from the first message in its view."""

WAIT_US = 900_000
"""Timeout after which the next view begins even without a message, since members may have left the epoch."""

TIMEOUT_US = 4_000_000
"""Timeout that applies to preparing the next epoch, and again to running the scenario."""

BOUND_US = 30_000_000
"""Timeout for all members to enter the next epoch after the network has healed."""

LOOKING_AHEAD = 2
"""How many views in advance an engine may look up the leader."""

EXPIRES = 100_000


class DividedWorld(World):
    """A simulated cluster in which a scenario decides which messages are delivered."""

    def __init__(self, spec: EngineSpec, scenario: TwinsScenario, options: Any) -> None:
        options = scripted_options(spec, short_timeouts(spec)) if options is None else options
        twins = dict.fromkeys(range(scenario.twins), TWINS)
        super().__init__(0, LOAD, engine=spec, replicas=scenario.members, options=options, byzantine=twins)
        self.scenario: TwinsScenario = scenario
        self.whole: bool = False
        self.leaders: ScenarioLeaders = ScenarioLeaders(scenario)
        for node in self.nodes:
            node.first.context = msgspec.structs.replace(node.first.context, leaders=self.leaders)
        self.ready: list[tuple[int, int, Any]] = []
        """Ready votes held back until the scenario begins, as `(sender, receiver, message)` tuples."""
        self.entered_at: dict[int, int] = {}
        """The start time of each scenario view, in virtual microseconds."""

    def begin(self) -> None:
        """Start the scenario at the first view for which no engine has looked up the leader yet."""
        self.leaders.first = max(node.replica.engine.view for node in self.nodes) + self.ahead
        for sender, receiver, message in self.ready:
            self.network.send(sender, receiver, message)

    @property
    def ahead(self) -> int:
        """Return how many views to skip to reach a view for which no engine has looked up the leader yet."""
        return 1 + LOOKING_AHEAD * self.settings.spec.view_for_each_position

    def send(self, sender: int, receiver: int, message: Any) -> None:
        """Send a message if the scenario allows its delivery."""
        if self.whole or self._passes(self.nodes[sender], receiver, message):
            self.network.send(sender, receiver, message)

    def _passes(self, sender: SimulatedNode, receiver: int, carried: Any) -> bool:
        epoch, message = (carried.epoch, carried.message) if type(carried) is EpochMessage else (0, carried)
        first = self.leaders.first
        if first is None:
            # Ready votes are held back, so that nothing ends the epoch yet. Second instances of twins only receive.
            if isinstance(message, ReadyVote):
                self.ready.append((sender.instance, receiver, carried))
                return False
            return sender.instance < self.scenario.members
        if isinstance(message, ReadyVote):
            return True
        view = named_view(message) if epoch == 0 else None
        if view is None:
            view = sender.replica.engine.view if sender.replica.settings.epoch == 0 else first + self.reached - 1
        if view < first:
            return sort_of(type(message)) == VIEW_CHANGES or sender.index != self.leaders.leader(view)
        return self._heard(sender, receiver, message, view - first)

    def _heard(self, sender: SimulatedNode, receiver: int, message: Any, place: int) -> bool:
        """Return whether the scenario view at index `place` allows a message to be delivered."""
        now = self.events.now_us
        self._enter(place)
        if place >= len(self.scenario.views):
            return True
        rule, kind = self.scenario.views[place], sort_of(type(message))
        ended = now - self.entered_at[place] >= SLICE_US
        is_silenced = ended and sender.index == rule.leader and kind != VIEW_CHANGES
        return not is_silenced and rule.delivers(sender.instance, receiver, kind, has_ended=ended)

    def _enter(self, place: int) -> None:
        if place not in self.entered_at:
            self.entered_at[place] = self.events.now_us
            if place < len(self.scenario.views):
                self.events.after(SLICE_US, self._end, place)
                self.events.after(WAIT_US, self._enter, place + 1)

    def _end(self, place: int) -> None:
        restart = self.scenario.views[place].restart
        if restart is not None and self.nodes[restart].alive and not self.whole:
            self.members.crashed(self.nodes[restart])

    @property
    def reached(self) -> int:
        """Return the number of scenario views that have started."""
        return min(1 + max(self.entered_at, default=0), len(self.scenario.views))


def run_change_case(spec: EngineSpec, scenario: TwinsScenario, *, options: Any = None) -> TwinsCase:
    """Run one Twins scenario during a reconfiguration.

    All members, including twins, keep their disk contents when they restart.
    """
    world = DividedWorld(spec, scenario, options)
    problem: str | None = None
    try:
        _play(world)
    except Violation as violation:
        problem = str(violation)
    return TwinsCase(problem, world.reached, world.steps, world.checkers.commits)


def _play(world: DividedWorld) -> None:
    honest, events = [node for node in world.nodes if node.honest], world.events
    genesis, spec = world.settings.genesis, world.settings.spec
    config = config_after(genesis.config, spec, with_distinct_timeouts(world.settings.context.options, 1))
    change = Change(config, EXPIRES, allow_missing=True)
    world.start()
    events.after(ASKED_US, world.operators.request, genesis, change)
    if not events.run(TIMEOUT_US, lambda: all(node.alive and node.replica.changes.open for node in honest)):
        raise Violation(
            f"timed out after {TIMEOUT_US // 1_000} ms waiting for all honest members to prepare for the next epoch"
        )
    world.begin()
    events.run(events.now_us + TIMEOUT_US, lambda: len(world.entered_at) > len(world.scenario.views))
    # From here on every message is delivered, and no view of the scenario restarts a member.
    world.whole = True
    world.heal()
    if not events.run(events.now_us + BOUND_US, lambda: all(node.replica.settings.epoch == 1 for node in honest)):
        epochs = [node.replica.settings.epoch for node in honest]
        raise Violation(
            f"epoch transition timed out: honest members are still in epochs {epochs} after the network has healed"
        )
    settle(world)
