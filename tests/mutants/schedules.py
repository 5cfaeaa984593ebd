"""Hunts through random schedules: of bare engines with their own invariants, and of a simulated chain."""

import time
from collections.abc import Callable
from functools import partial
from random import Random
from typing import Any

import msgspec

from bftkit.core.engine import EngineSpec
from bftkit.plugins import load_engine
from bftkit.testing.engines.group import EngineGroup, GroupSettings, Instance
from bftkit.testing.engines.instance import NEVER
from bftkit.testing.engines.invariants import KnowsItsTimers
from bftkit.testing.engines.scenario import all_decided
from bftkit.testing.simulator.run import run_schedule
from bftkit.testing.violation import Violation

HEALING_MS = 60_000
"""Time within which the correct members must decide every block after the faults end."""

Speak = Callable[[int, Any], list[Any]]
"""Returns the messages that a Byzantine member sends to a receiver in place of a correct message."""


class Faults(msgspec.Struct, frozen=True):
    """The load and the faults of a schedule. Each count is spread over the duration at random."""

    duration_ms: int = 3_000
    blocks: int = 60
    interval: int = 16
    """Checkpoint interval, in positions."""
    delay_ms: tuple[int, int] = (1, 20)
    loss: float = 0.0
    """The fraction of messages and blocks that are lost."""
    repeat: float = 0.0
    partitions: int = 0
    cuts: int = 0
    """Number of links that are cut in one direction."""
    crashes: int = 0
    """Number of crashes of one member, each between two outputs of its engine."""
    power_cuts: int = 0
    """Number of crashes of all members at once."""
    lasts_ms: tuple[int, int] = (20, 1_500)
    """Shortest and longest duration of a fault."""


CALM = Faults(duration_ms=500)
"""Load without faults."""

ROUGH = Faults(loss=0.1, partitions=3, cuts=3, crashes=3)
"""Many changes of the leader while blocks are in flight."""

LOSSY = Faults(duration_ms=1_500, interval=4, loss=0.25, repeat=0.3)
"""Members miss votes and blocks, and learn of decisions from their peers."""

CRASHES = msgspec.structs.replace(ROUGH, interval=4, crashes=12, power_cuts=3, lasts_ms=(1, 500))
"""Members restart from their records again and again, with checkpoints in between."""

POWER_CUTS = Faults(duration_ms=1_500, interval=2, power_cuts=5, lasts_ms=(1, 50))
"""All members crash at once, so that only their records hold what was done."""


class _Group(EngineGroup):
    """A group whose Byzantine member may send several messages in place of one."""

    speak: Speak

    def _transmit(self, sender: Instance, receiver: Instance, message: Any) -> None:
        for each in [message] if sender.honest else self.speak(receiver.number, message):
            super()._transmit(sender, receiver, each if each is message else self.sign(sender.identity, each))


class _Run:
    """One schedule. Each method raises `Violation` if the engine breaks a rule."""

    def __init__(self, spec: EngineSpec, hunt: Schedules, seed: int) -> None:
        settings = GroupSettings(options=hunt.options, interval=hunt.faults.interval, invariants=True)
        self.group = group = _Group(spec, hunt.members, seed, settings=settings)
        self._faults, self._random = hunt.faults, Random(f"faults/{seed}")
        self._cuts: list[set[tuple[int, int]]] = []
        group.deliverable = lambda sender, receiver, what: not any((sender, receiver) in cut for cut in self._cuts)
        group.on_step = self._check_timers
        if hunt.speak is not None:
            group.speak = hunt.speak
            group.corrupt(seed % hunt.members, lambda receiver, message: message)
        self._correct = [one for one in group.instances if one.honest]

    def _check_timers(self, instance: Instance, event: Any, outputs: Any) -> None:
        watch = self.group.watch
        is_watched = instance.alive and instance.honest and isinstance(watch, KnowsItsTimers)
        if is_watched and (work := watch.forgotten(instance.engine, instance.timers)):
            raise Violation(f"{instance.name} has {work} pending, and no timer for them")

    def strike(self) -> None:
        """Run the group under its load and faults."""
        group, faults = self.group.start(), self._faults
        group.delay_ms, group.loss, group.repeat = faults.delay_ms, faults.loss, faults.repeat
        for at_ms, action in sorted(self._plan(), key=lambda event: event[0]):
            group.run(at_ms - group.now)
            action()

    def _plan(self) -> list[tuple[int, Callable[[], None]]]:
        faults, random, members = self._faults, self._random, range(self.group.members)
        events: list[tuple[int, Callable[[], None]]] = [
            (random.randrange(faults.duration_ms), partial(self._submit, f"b{number}"))
            for number in range(faults.blocks)
        ]

        def for_a_while(begin: Callable[[Any], None], end: Callable[[Any], None], argument: Any) -> None:
            at_ms = random.randrange(faults.duration_ms)
            events.append((at_ms, partial(begin, argument)))
            events.append((at_ms + random.randint(*faults.lasts_ms), partial(end, argument)))

        for _ in range(faults.partitions):
            side = random.sample(members, random.randint(1, len(members) // 2))
            links = {(one, other) for one in members for other in members if (one in side) != (other in side)}
            for_a_while(self._cuts.append, self._cuts.remove, links)
        for _ in range(faults.cuts):
            for_a_while(self._cuts.append, self._cuts.remove, {tuple(random.sample(members, 2))})
        for _ in range(faults.crashes):
            for_a_while(self._crash_soon, self._restart, [random.choice(members)])
        for _ in range(faults.power_cuts):
            for_a_while(self._crash, self._restart, members)
        return events

    def _submit(self, name: str) -> None:
        """Give a block to a correct member, which sends it to the members that it reaches."""
        group, holder = self.group, self._random.choice(self._correct)
        reached = [
            one.number
            for one in group.instances
            if one is holder or (group._passes(holder, one, None) and self._random.random() >= group.loss)
        ]
        if holder.alive:
            group.submit(name, reached)

    def _crash_soon(self, members: list[int]) -> None:
        for number in members:
            self.group.instances[number].crash_after = self._random.randint(0, 12)

    def _crash(self, members: list[int]) -> None:
        for number in members:
            if self.group.instances[number].alive:
                self.group.crash(number)

    def _restart(self, members: list[int]) -> None:
        for number in members:
            self.group.instances[number].crash_after = NEVER
            self.group.restart(number)

    def recover(self) -> None:
        """End the faults, and wait until every correct member has decided every block, including a new one."""
        group = self.group
        group.loss = group.repeat = 0.0
        self._submit("after the faults")
        group.run_until(lambda: all_decided(self._correct), HEALING_MS)


class Schedules(msgspec.Struct, frozen=True):
    """A hunt through random schedules of bare engines, from consecutive seeds."""

    engine: str
    faults: Faults
    members: int = 4
    first: int = 0
    count: int = 200
    options: Any = None
    """Instance of the engine's options type; None for its defaults."""
    speak: Speak | None = None
    """The behaviour of one Byzantine member, whose index goes round with the seeds."""

    def describe(self) -> str:
        """Say where it looks."""
        byzantine = f", one Byzantine ({self.speak.__name__.strip('_')})" if self.speak else ""
        return f"{self.engine}, {self.members} members, random schedules{byzantine}"

    def run(self, until: float) -> str | None:
        """Return the first violation with its seed, or None when seeds or time run out."""
        for seed in range(self.first, self.first + self.count):
            run = _Run(load_engine(self.engine), self, seed)
            try:
                run.strike()
                run.recover()
            except Violation as violation:
                return f"seed {seed}: {violation}"
            except Exception as error:  # the engine's own assertion, or a replacement that is stale
                return f"seed {seed}: {type(error).__name__}: {error}"
            if time.process_time() > until:
                break
        return None


class OnChain(msgspec.Struct, frozen=True):
    """A hunt through the chain's simulator without faults, for rules about what a validator gives to its engine."""

    engine: str
    first: int = 0
    count: int = 5

    def describe(self) -> str:
        """Say where it looks."""
        return f"{self.engine}, a simulated chain"

    def run(self, until: float) -> str | None:
        """Return the first violation with its seed, or None."""
        for seed in range(self.first, self.first + self.count):
            if violations := run_schedule(seed, engine=self.engine, profile="calm").violations:
                return f"seed {seed}: {violations[0]}"
        return None
