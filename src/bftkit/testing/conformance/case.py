"""Conformance test cases, and failure reports with a minimised scenario."""

from __future__ import annotations

import re
import traceback
from collections.abc import Callable, Iterator, Sequence
from copy import copy
from random import Random
from typing import Any

import msgspec

from bftkit.core.engine import EngineSpec
from bftkit.core.quorum import FaultModel, Quorum, members_needed
from bftkit.plugins import installed_engines
from bftkit.testing.conformance.byzantine import LIES
from bftkit.testing.delta_debugging import minimal
from bftkit.testing.engines.adversarial_group import AdversarialGroup
from bftkit.testing.engines.group import OnStep
from bftkit.testing.engines.instance import GroupSettings
from bftkit.testing.engines.powers import draw_shared_powers
from bftkit.testing.engines.scenario import BEGIN_OF_TRACE, Scenario, ScenarioError
from bftkit.testing.engines.search import Attack
from bftkit.testing.violation import Violation, rule_of

BOUND_MS = 60_000
"""Default timeout for deciding all submitted batches after the faults end."""

_LONGEST_PROBLEM = 2_000
_LONG_BYTES = re.compile(r"""b(['"])((?:\\x..|\\[^x]|(?!\1)[^\\]){4})(?:\\.|(?!\1)[^\\]){12,}\1""")

_MERGED_LINES = 8
"""Number of preceding trace lines into which a simultaneous, equal event may be merged."""
_TRACE_LINES = 100
"""Number of trailing trace lines to include in a failure report."""

_SHRINK_STEPS = 300_000
"""Maximum number of engine steps to spend on shrinking one failure."""

_SETUP_STEPS = 100
"""The cost of creating a group, expressed in engine steps."""

BOTH = (FaultModel.CRASH, FaultModel.BYZANTINE)


class Property(msgspec.Struct, frozen=True):
    """A guarantee in the engine contract, together with the test that checks it."""

    name: str
    group: str
    """The heading under which reports list this property."""
    promise: str
    """A one-sentence description of the guarantee."""
    check: Callable[[Trial], None]
    """The test function, which raises `Violation` if the property does not hold.

    Any other exception also counts as an engine failure.
    """
    plan: Callable[[Trial], list[str]] = lambda trial: []
    """Generates the scenario lines for `check`.

    Shrinking may remove any line except the first and those that end the faults.
    """
    search: Callable[[Trial], Iterator[Trial]] | None = None
    """Generates many trials from the first, in place of `plan`. Each has run before the next is requested."""
    models: tuple[FaultModel, ...] = BOTH
    """The fault models to which this property applies."""
    needs_faults: bool = False
    """Whether the group must tolerate at least one faulty member."""
    needs_new_leader: bool = False
    """Whether the engine must replace a leader that fails."""
    once: bool = False
    """Whether to test only the smallest group that tolerates a fault, once with equal and once with unequal powers."""
    seeds: int = 3
    """Default number of seeds per group size. Odd seeds use equal voting powers, and even seeds unequal ones."""
    deep_seeds: int = 0
    """Additional default seeds for the smallest group that tolerates a fault, where bugs are easiest to reach."""
    steps: int = 0
    """Number of engine steps after which a case ends its `search`. Unlike a time limit, this is reproducible."""
    deep_steps: int = 0
    """The same for the smallest group that tolerates a fault, if it differs."""
    max_runs: int = 400
    """Maximum number of runs to spend on shrinking a failing scenario."""

    def exemption(self, spec: EngineSpec, members: int) -> str | None:
        """Return why this property does not apply to the engine at this group size, or None if it applies."""
        if spec.fault_model not in self.models:
            return f"the fault model is {spec.fault_model}"
        if self.needs_faults and not Quorum.of(spec.fault_model, members).faults:
            return "the group is too small to lose a member"
        if self.needs_new_leader and not spec.replaces_leader:
            return "the engine never replaces its leader"
        return None


def promise(
    name: str, group: str, plan: Callable[[Trial], list[str]] = lambda trial: [], **conditions: Any
) -> Callable[[Callable[[Trial], None]], Property]:
    """Return a decorator that turns a test into a `Property`.

    Reports show the first line of the test's docstring.
    """
    return lambda test: Property(name, group, (test.__doc__ or name).partition("\n")[0], test, plan, **conditions)


class Settings(msgspec.Struct, frozen=True):
    """Settings that all cases share."""

    bound_ms: int = BOUND_MS
    """Timeout for deciding all submitted batches after the faults end."""
    interpreters: tuple[str, ...] = ()
    """Additional Python interpreters that must produce identical runs."""


USUAL = Settings()
"""The default settings."""


class Trial:
    """A single execution of a property's test, for a given engine, group size, seed and scenario."""

    def __init__(self, tried: Property, spec: EngineSpec, members: int, seed: int, settings: Settings = USUAL) -> None:
        self.property = tried
        self.spec = spec
        self.members = members
        self.seed = seed
        self.settings = settings
        self.bound_ms: int = settings.bound_ms
        self.interpreters: tuple[str, ...] = settings.interpreters
        powers = (1,) * members
        if seed % 2 == 0:
            powers = draw_shared_powers(spec.fault_model, members, Random(f"powers/{tried.name}/{members}/{seed}"))
        self.quorum: Quorum = Quorum.of(spec.fault_model, powers)
        self.random: Random = Random(f"{tried.name}/{members}/{seed}")
        """The random source for the property's test."""
        self.traced = False
        self.group: AdversarialGroup | None = None
        """The group that ran the most recent scenario."""
        self.extra_steps = 0
        """Number of steps that the test has given to engines outside the group."""
        self.is_replay = False
        """Whether the trial repeats a failed one, so that the test must not leave out any of its random checks."""
        self.attack: Attack | None = None
        """Chooses the adversary's moves until the scenario has been played once."""
        self.lines: Sequence[str] = tuple(tried.plan(self))

    def cluster(self, *, interval: int = 3, seed: int | None = None, powers: Sequence[int] = ()) -> str:
        """Return the first command of a scenario. The seed and the powers default to those of the trial."""
        powers = powers or self.quorum.powers
        line = f"cluster {self.members} interval={interval} seed={self.seed if seed is None else seed}"
        return line if max(powers) == 1 else f"{line} powers={','.join(map(str, powers))}"

    def again(self, lines: Sequence[str], *, traced: bool = False) -> Trial:
        """Return a new trial with the same parameters but different scenario lines."""
        trial = Trial(self.property, self.spec, self.members, self.seed, self.settings)
        trial.lines, trial.traced, trial.is_replay = tuple(lines), traced, True
        return trial

    def with_attack(self, attack: Attack) -> Trial:
        """Return a new trial whose scenario gains the adversary's moves when it is first played."""
        trial = copy(self)
        trial.lines, trial.attack = attack.lines(), attack
        return trial

    def play(self, on_step: OnStep | None = None, *, begin_ms: int = 0, thorough: bool = True) -> AdversarialGroup:
        """Run the scenario with safety and progress checks, and return the engine group.

        `on_step` is called after each engine step, and may use `self.group`.
        """

        def prepare(group: AdversarialGroup) -> None:
            self.group, group.on_step, group.strategy = group, on_step, self.attack

        settings = GroupSettings(thorough=thorough, invariants=True, traced=self.traced, begin_ms=begin_ms)
        scenario = Scenario(self.spec, LIES, settings=settings, prepare=prepare)
        try:
            for line in self.lines:
                scenario.execute(line)
        finally:
            if self.attack is not None:
                self.lines, self.attack = self.attack.lines(), None
        return scenario.group

    def problem(self) -> str | None:
        """Run the test and return a description of the failure, or None if the test passes."""
        return _problem_in(lambda: self.property.check(self))


def _problem_in(test: Callable[[], object]) -> str | None:
    """Run code that calls an engine, and describe any violation or exception."""
    try:
        test()
    except Violation as violation:
        return str(violation)
    except ScenarioError:
        raise
    except Exception as error:
        where = traceback.extract_tb(error.__traceback__)[-1]
        return f"{type(error).__name__}: {error} ({where.name}, line {where.lineno} of {where.filename})"
    return None


class Coverage(msgspec.Struct):
    """What a set of test cases explored, not counting the runs that shrink a failure."""

    members: list[int] = []
    """The group sizes, in ascending order."""
    schedules: int = 0
    steps: int = 0
    """Number of inputs that the engines handled in these schedules."""
    byzantine_schedules: int = 0
    """Number of schedules with a Byzantine member."""
    weighted_schedules: int = 0
    """Number of schedules with unequal voting powers."""
    faults: dict[str, int] = {}
    """Number of moves that the adversary made, by tactic."""

    def add(self, group: AdversarialGroup) -> None:
        """Count a finished schedule."""
        self.members = sorted({*self.members, group.members})
        self.schedules += 1
        self.steps += group.steps
        self.byzantine_schedules += not all(instance.honest for instance in group.instances)
        self.weighted_schedules += len(set(group.quorum.powers)) > 1
        for tactic, count in group.hits.items():
            self.faults[tactic.value] = self.faults.get(tactic.value, 0) + count


class Failure(msgspec.Struct, frozen=True):
    """A violated property, with everything needed to reproduce the failure."""

    engine: str
    property: str
    promise: str
    members: int
    seed: int
    problem: str
    scenario: str
    """The smallest failing scenario found, followed by the end of its trace.

    The string is empty if the test does not use a scenario.
    """
    again: tuple[str, ...]
    """Ways to reproduce the failure: a Python call, preceded by a shell command if the engine is installed."""

    def __str__(self) -> str:
        parts = [
            f"{self.engine} breaks the promise {self.property!r} with {self.members} members, seed {self.seed}.",
            f"Promise: {self.promise}",
            f"Problem: {self.problem}",
        ]
        if self.scenario:
            parts.append(f"The smallest scenario found:\n\n{self.scenario}")
        return "\n".join([*parts, *(f"Repeat it with: {way}" for way in self.again)])


class NotConforming(Violation):
    """Raised when an engine violates at least one property of the engine contract."""

    def __init__(self, failures: Sequence[Failure]) -> None:
        super().__init__("\n\n".join(map(str, failures)))
        self.failures: tuple[Failure, ...] = tuple(failures)
        """One failure for each violated property."""


class Case(msgspec.Struct, frozen=True):
    """A runnable conformance test for one property, group size and seed."""

    spec: EngineSpec
    property: Property
    members: int
    seed: int
    settings: Settings = USUAL

    def __str__(self) -> str:
        return f"{self.property.name}-{self.members}-{self.seed}"

    def run(self) -> None:
        """Run the test.

        Raises:
            NotConforming: The engine violates the property. The message shows the smallest failing scenario found.
        """
        failure = self.failure()
        if failure is not None:
            raise NotConforming([failure])

    def failure(self, coverage: Coverage | None = None) -> Failure | None:
        """Run the test and return the failure, or None if it finds no violation. Add the schedules to `coverage`."""
        found = self.first_problem(coverage)
        return None if found is None else self._explain(*found)

    def first_problem(self, coverage: Coverage | None = None) -> tuple[Trial, str] | None:
        """Return the first trial that fails and its problem, without shrinking the scenario."""
        first = Trial(self.property, self.spec, self.members, self.seed, self.settings)
        is_deep = self.members == members_needed(self.spec.fault_model, 1)
        steps, budget = 0, (is_deep and self.property.deep_steps) or self.property.steps
        for trial in [first] if self.property.search is None else self.property.search(first):
            problem = trial.problem()
            if trial.group is not None:
                steps += trial.group.steps + trial.extra_steps + _SETUP_STEPS
                if coverage is not None:
                    coverage.add(trial.group)
            if problem is not None:
                return trial, problem
            if steps >= budget:
                break
        return None

    def _explain(self, trial: Trial, problem: str) -> Failure:
        smallest = _Shrinking(trial, problem, self.property.max_runs).smallest()
        last = trial.again(smallest, traced=True)
        problem = _shortened((last.problem() if smallest else None) or problem)
        trace = _condensed(last.group.trace) if last.group is not None else []
        shown = [*trace] if len(trace) <= _TRACE_LINES else ["  ...", *trace[-_TRACE_LINES:]]
        scenario = "\n".join([*smallest, BEGIN_OF_TRACE, *shown]) + "\n" if smallest else ""
        name, what = self.spec.name, self.property
        return Failure(
            name, what.name, what.promise, self.members, self.seed, problem, scenario, self._ways_to_replay()
        )

    def _ways_to_replay(self) -> tuple[str, ...]:
        name, what = self.spec.name, self.property.name
        command = f"bftkit engine test {name} --property {what} --members {self.members} --seeds {self.seed}"
        call = f"check_engine({name!r}, properties=[{what!r}], members=[{self.members}], seeds=[{self.seed}])"
        if self.settings.bound_ms != BOUND_MS:
            command += f" --bound-ms {self.settings.bound_ms}"
            call = f"{call[:-1]}, bound_ms={self.settings.bound_ms})"
        if self.settings.interpreters:
            command += "".join(f" --python {interpreter}" for interpreter in self.settings.interpreters)
            call = f"{call[:-1]}, interpreters={list(self.settings.interpreters)})"
        return (command, call) if name in installed_engines() else (call.replace(repr(name), "spec", 1),)


def _condensed(trace: list[str]) -> list[str]:
    """Shorten a long trace: omit timers, accusations and retransmissions, and merge equal messages."""
    if len(trace) <= _TRACE_LINES // 2:
        return trace
    rows: list[tuple[int, list[str], str]] = []
    sent: set[tuple[str, str]] = set()
    for line in trace:
        time, member, event = line.split(maxsplit=2)
        message, arrow, _ = event.partition(" -> ")
        if event.startswith(("timer ", "accuses ")) or (arrow and (member, message) in sent):
            continue
        sent.add((member, message))
        same = [row for row in rows[-_MERGED_LINES:] if row[2] == event and row[0] == int(time)]
        if not same:
            rows.append((int(time), [member], event))
        elif member not in same[0][1]:
            same[0][1].append(member)
    return [f"{time:5} {','.join(members)} {event}" for time, members, event in rows]


def _shortened(problem: str) -> str:
    """Abbreviate the digests and signatures in a failure message."""
    return _LONG_BYTES.sub(r"b\1\2..\1", problem)[:_LONGEST_PROBLEM]


class _Shrinking:
    """Shrinks a failing scenario by removing lines and then reducing the numbers in the remaining lines."""

    def __init__(self, trial: Trial, problem: str, max_runs: int) -> None:
        self._trial = trial
        self._rule = rule_of(problem)
        self._runs_left = max_runs
        self._steps = 0

    def smallest(self) -> list[str]:
        """Return the smallest scenario found that violates the same rule as the original."""
        lines = list(self._trial.lines)
        begin = lines[:1]
        # Without the end of the faults, even a correct engine would time out.
        fixed = [place for place, line in enumerate(lines) if line.startswith(("heal", "settle"))]

        def chosen(places: Sequence[int]) -> list[str]:
            return [lines[place] for place in sorted([*fixed, *places])]

        removable = [place for place in range(1, len(lines)) if place not in fixed]
        rest = chosen(minimal(removable, lambda some: self._fails(begin + chosen(some)), lambda: self._runs_left > 0))
        for place, line in enumerate(rest):
            for smaller in _with_smaller_numbers(line):
                if self._fails([*begin, *rest[:place], smaller, *rest[place + 1 :]]):
                    rest[place] = smaller
                    break
        return [*begin, *rest]

    def _fails(self, lines: Sequence[str]) -> bool:
        if self._runs_left <= 0:
            return False
        self._runs_left -= 1
        # Another broken rule does not count: shrinking would then explain a different failure.
        trial = self._trial.again(lines)
        found = trial.problem()
        self._steps += 0 if trial.group is None else trial.group.steps + trial.extra_steps
        if self._steps > _SHRINK_STEPS:
            self._runs_left = 0
        return found is not None and rule_of(found) == self._rule


def _with_smaller_numbers(line: str) -> Iterator[str]:
    """Yield variants of a command with a shorter duration or an earlier crash, smallest first."""
    found = re.fullmatch(r"(run |crash \w+ after )(\d+)", line)
    if found is not None:
        number = int(found[2])
        for shift in range(number.bit_length(), 0, -1):
            yield f"{found[1]}{number >> shift}"


def expect(condition: Any, problem: str) -> None:
    """Raise `Violation` if a condition does not hold."""
    if not condition:
        raise Violation(problem)
