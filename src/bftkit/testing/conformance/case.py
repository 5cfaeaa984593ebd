"""The properties of the conformance kit, the cases that test them, and the shrinking of a failed scenario."""

import re
import traceback
from collections.abc import Callable, Iterator, Sequence
from copy import copy
from random import Random
from typing import Any

import msgspec

from bftkit.core.engine import EngineSpec
from bftkit.core.quorum import FaultModel, Quorum
from bftkit.plugins import default_group_size, installed_engines
from bftkit.testing.conformance.byzantine import LIES
from bftkit.testing.engines.adversarial_group import AdversarialGroup
from bftkit.testing.engines.declared import accepted_powers, has_lower_bound
from bftkit.testing.engines.group import OnStep
from bftkit.testing.engines.instance import GroupSettings
from bftkit.testing.engines.powers import draw_shared_powers
from bftkit.testing.engines.scenario import Scenario, ScenarioError
from bftkit.testing.engines.scripted_group import ScriptedGroup
from bftkit.testing.engines.search import Attacker
from bftkit.testing.failure import Failure
from bftkit.testing.shrinking import Shrinker
from bftkit.testing.simulator.journal import Journal
from bftkit.testing.violation import Violation

BOUND_MS = 60_000
"""Default timeout for deciding all submitted blocks after the faults end."""

_SHRINK_STEPS = 300_000
"""Maximum number of engine steps to spend on shrinking one failure."""

_SETUP_STEPS = 100
"""The cost of creating a group, expressed in engine steps."""

BOTH = (FaultModel.CRASH, FaultModel.BYZANTINE)

Script = Callable[[ScriptedGroup], Iterator[str]]
"""A function that yields the commands of a scenario. Each has been executed before the next is requested."""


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

    Shrinking may remove any line except the first, `hold`, and those that end the faults.
    """
    search: Callable[[Trial], Iterator[Trial]] | None = None
    """Generates many trials from the first, in place of `plan`. Each has run before the next is requested."""
    models: tuple[FaultModel, ...] = BOTH
    """The fault models to which this property applies."""
    needs_faults: bool = False
    """Whether the group must tolerate at least one faulty member."""
    needs_lower_bound: bool = False
    """Whether the engine must declare a lower fault bound than its fault model has."""
    needs_new_leader: bool = False
    """Whether the engine must replace a leader that fails."""
    on_a_chain: bool = False
    """Whether the test runs whole validators, of which less than a third may be faulty under any engine."""
    once: bool = False
    """Whether to test only the smallest group that tolerates a fault."""
    seeds: int = 3
    """Default number of seeds per group size. Odd seeds use equal voting powers, and even seeds unequal ones."""
    deep_seeds: int = 0
    """Additional default seeds for the smallest group that tolerates a fault, where bugs are easiest to reach."""
    steps: int = 0
    """Number of engine steps after which a case ends its `search`. Unlike a time limit, this is reproducible."""
    deep_steps: int = 0
    """The same for the smallest group that tolerates a fault, if it differs."""
    max_runs: int = 400
    """Maximum number of runs to spend on shrinking a failure."""
    explain: Callable[[Trial, Failure], Failure] | None = None
    """Adds the smallest case to the report of a failed trial, in place of shrinking the trial's lines."""

    def smallest_with_a_fault(self, spec: EngineSpec) -> int:
        """Return the size of the smallest group that tolerates a faulty member in this test."""
        return default_group_size(spec) if self.on_a_chain else spec.members_needed(1)

    def exemption(self, spec: EngineSpec, members: int, settings: Settings) -> str | None:
        """Return why this property does not apply to the engine at this group size, or None if it applies."""
        if spec.fault_model not in self.models:
            return f"the fault model is {spec.fault_model}"
        if self.needs_lower_bound and not has_lower_bound(spec):
            return "the engine declares no lower fault bound"
        if self.needs_faults and members < self.smallest_with_a_fault(spec):
            return "the group is too small to lose a member"
        if self.needs_new_leader and not settings.replaces_leader:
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
    """Timeout for deciding all submitted blocks after the faults end."""
    interpreters: tuple[str, ...] = ()
    """Additional Python interpreters that must produce identical runs."""
    replaces_leader: bool = True
    """Whether the engine claims to replace a leader that fails."""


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
            random = Random(f"powers/{tried.name}/{members}/{seed}")
            powers = accepted_powers(spec, lambda: draw_shared_powers(spec.quorum, members, random))
        self.quorum: Quorum = spec.quorum(powers)
        self.random: Random = Random(f"{tried.name}/{members}/{seed}")
        """The random source for the property's test."""
        self.traced = False
        self.group: AdversarialGroup | None = None
        """The group that ran the most recent scenario."""
        self.chains = 0
        """Number of simulated chains that the test has run."""
        self.story: Sequence[str] = ()
        """What a failed test without scenario lines has done."""
        self.trace: Sequence[str] = ()
        """The events of the last run, if the trial is traced."""
        self.journal: Journal | None = None
        """The same for a chart."""
        self.extra_steps = 0
        """Number of steps that the test has given to engines outside the group."""
        self.is_replay = False
        """Whether the trial repeats a failed one, so that the test must not leave out any of its random checks."""
        self.attack: Attacker | None = None
        """Chooses the adversary's moves until the scenario has been played once."""
        self.script: Script | None = None
        """Writes further lines until the scenario has been played once."""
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

    def with_attack(self, attack: Attacker) -> Trial:
        """Return a new trial whose scenario gains the adversary's moves when it is first played."""
        trial = copy(self)
        trial.lines, trial.attack = attack.lines(), attack
        return trial

    def with_script(self, lines: Sequence[str], script: Script) -> Trial:
        """Return a new trial whose scenario begins with some lines, and gains a script's when it is first played."""
        trial = copy(self)
        trial.lines, trial.script = tuple(lines), script
        return trial

    def play(self, on_step: OnStep | None = None, *, begin_ms: int = 0, thorough: bool = True) -> AdversarialGroup:
        """Run the scenario with safety and progress checks, and return the engine group.

        `on_step` is called after each engine step, and may use `self.group`.
        """

        def prepare(group: AdversarialGroup) -> None:
            self.group, group.on_step, group.strategy = group, on_step, self.attack
            self.trace, self.journal = group.trace, group.journal

        settings = GroupSettings(thorough=thorough, invariants=True, traced=self.traced, begin_ms=begin_ms)
        scenario = Scenario(self.spec, LIES, settings=settings, prepare=prepare)
        try:
            for line in self.lines:
                scenario.execute(line)
            script, self.script = self.script, None
            for line in () if script is None else script(scenario.group):
                self.lines = (*self.lines, line)
                scenario.execute(line)
        finally:
            if self.attack is not None:
                self.lines, self.attack = self.attack.lines(), None
        return scenario.group

    @property
    def steps(self) -> int:
        """The cost of the trial so far, in engine steps."""
        return _SETUP_STEPS + self.extra_steps + (0 if self.group is None else self.group.steps)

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
    chains: int = 0
    """Number of simulated chains of whole validators."""

    def add(self, trial: Trial) -> None:
        """Count what a finished trial has run."""
        self.chains += trial.chains
        if (group := trial.group) is None:
            return
        self.members = sorted({*self.members, group.members})
        self.schedules += 1
        self.steps += group.steps
        self.byzantine_schedules += not all(instance.honest for instance in group.instances)
        self.weighted_schedules += len(set(group.quorum.powers)) > 1
        for tactic, count in group.adversary.hits.items():
            self.faults[tactic.value] = self.faults.get(tactic.value, 0) + count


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
        is_deep = self.members == self.property.smallest_with_a_fault(self.spec)
        steps, budget = 0, (is_deep and self.property.deep_steps) or self.property.steps
        for trial in [first] if self.property.search is None else self.property.search(first):
            problem = trial.problem()
            steps += trial.steps
            if coverage is not None:
                coverage.add(trial)
            if problem is not None:
                return trial, problem
            if steps >= budget:
                break
        return None

    def _explain(self, trial: Trial, problem: str) -> Failure:
        name, what = self.spec.name, self.property
        failure = Failure(name, what.name, what.promise, self.members, self.seed, problem, "", self._ways_to_replay())
        return (what.explain or _with_smallest_scenario)(trial, failure)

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
        if not self.settings.replaces_leader:
            command += " --fixed-leader"
            call = f"{call[:-1]}, replaces_leader=False)"
        return (command, call) if name in installed_engines() else (call.replace(repr(name), "spec", 1),)


def _with_smallest_scenario(trial: Trial, failure: Failure) -> Failure:
    """Remove lines from a failing scenario, then reduce its numbers, and add it to the report with its trace."""
    lines = trial.lines
    least_cost = _SHRINK_STEPS // trial.property.max_runs
    shrinker = Shrinker(trial, failure.problem, Trial.problem, _SHRINK_STEPS, lambda each: max(each.steps, least_cost))
    # Without the end of the faults, even a correct engine would time out. Without `hold`, a script is invalid.
    fixed = [place for place, line in enumerate(lines) if place == 0 or line.startswith(("heal", "settle", "hold"))]
    removable = [place for place in range(len(lines)) if place not in fixed]
    shrinker.minimize(removable, lambda some: trial.again([lines[place] for place in sorted(fixed + some)]))
    for place in range(len(shrinker.smallest.lines)):
        kept = shrinker.smallest.lines
        variants = _with_smaller_numbers(kept[place])
        shrinker.simplify(trial.again([*kept[:place], line, *kept[place + 1 :]]) for line in variants)
    last = trial.again(shrinker.smallest.lines, traced=True)
    problem = last.problem() or shrinker.problem
    events = () if last.journal is None else last.journal.entries
    return failure.with_case(problem, last.lines or last.story, last.trace, events)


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
