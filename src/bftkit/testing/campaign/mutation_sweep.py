"""Test every single-field mutation of a Byzantine member's messages on a fixed schedule.

Random behaviours find likely bugs, whereas a sweep covers all small deviations. Each field is given a slightly wrong or
stale value, swapped, or removed, and each message type is also dropped entirely. Byzantine-fault-tolerant engines must
uphold every guarantee; other engines must at least not raise.
"""

from collections.abc import Callable, Sequence
from concurrent.futures import Executor
from typing import Any

import msgspec

from bftkit.core.ids import ReplicaIndex
from bftkit.core.quorum import FaultModel, Quorum
from bftkit.plugins import load_engine
from bftkit.testing.byzantine.mutation import mutations
from bftkit.testing.faults.profile import Profile
from bftkit.testing.sim.world import World
from bftkit.testing.simulation import Outcome, finish

SWEPT = Profile(
    name="swept",
    duration_ms=2_500,
    link_us=(200, 5_000),
    loss=0.05,
    crashes=4,
    partitions=3,
    down_ms=(300, 500),
    clients=2,
    envelopes=10,
    think_ms=40,
    checkpoint_interval=4,
    snapshot_positions=8,
)
"""A mild fault profile that still triggers view changes, batch fetches and state transfer."""

DROP_MESSAGE = -1
"""Special mutation index that drops the message instead of changing it."""

_RAISED = " raised "
"""Substring that identifies a violation caused by an exception in a member."""


class MutationCase(msgspec.Struct, frozen=True):
    """A test case in which a Byzantine member applies the same mutation to every message of one type."""

    engine: str
    replicas: int
    byzantine: ReplicaIndex
    seed: int
    message: str
    """Name of the message type."""
    number: int
    """Index into the list that `mutations` returns, or `DROP_MESSAGE`."""

    def world(self) -> World:
        """Create the simulated cluster for this case, ready to be passed to `finish`."""
        return _world(self.engine, self.replicas, self.byzantine, self.seed, self._changed)

    def _changed(self, message: Any, earlier: Any) -> list[Any]:
        if type(message).__name__ != self.message:
            return [message]
        if self.number == DROP_MESSAGE:
            return []
        made = mutations(message, earlier)
        return [made[self.number]()] if self.number < len(made) else [message]


class SweepResult(msgspec.Struct, frozen=True):
    """The result of a mutation sweep."""

    cases: int
    messages: tuple[str, ...]
    """The message types that were changed."""
    findings: tuple[tuple[MutationCase, str], ...]
    """Each failing case, with the description of its violation."""

    @property
    def ok(self) -> bool:
        """Return whether all cases passed."""
        return not self.findings


Change = Callable[[Any, Any], list[Any]]
"""A function that maps a message and the previous message of the same type to the messages to send instead."""


def _world(engine: str, replicas: int, byzantine: ReplicaIndex, seed: int, change: Change) -> World:
    world = World(seed, SWEPT, engine=engine, replicas=replicas)
    last: dict[type, Any] = {}
    before: dict[type, Any] = {}

    def speak(to: ReplicaIndex, message: Any) -> list[tuple[ReplicaIndex, Any]]:
        kind = type(message)
        if last.get(kind) != message:
            before[kind], last[kind] = last.get(kind), message
        return [(to, changed) for changed in change(message, before[kind])]

    world.members.distrust(byzantine, "changing messages", speak)
    return world


def mutation_cases(
    engine: str = "pbft", *, replicas: int = 4, byzantine: ReplicaIndex = 0, seed: int = 1
) -> list[MutationCase]:
    """Return all cases for one Byzantine member in one schedule, by message type.

    This runs the schedule once without mutations, to see which messages the member sends.
    """
    counts: dict[str, int] = {}

    def count(message: Any, earlier: Any) -> list[Any]:
        name = type(message).__name__
        counts[name] = max(counts.get(name, 0), len(mutations(message, earlier)))
        return [message]

    finish(_world(engine, replicas, byzantine, seed, count))
    return [
        MutationCase(engine, replicas, byzantine, seed, name, number)
        for name, most in counts.items()
        for number in range(DROP_MESSAGE, most)
    ]


def run_mutation_case(case: MutationCase) -> Outcome:
    """Run one mutation case, typically in a worker process."""
    return finish(case.world())


def sweep_mutations(
    engine: str = "pbft",
    *,
    replicas: int = 4,
    byzantine: ReplicaIndex = 0,
    seed: int = 1,
    step: int = 1,
    executor: Executor | None = None,
    progress: Callable[[MutationCase, Outcome], None] = lambda case, outcome: None,
) -> SweepResult:
    """Run a simulation for every single-field mutation of a Byzantine member's messages.

    Args:
        engine: Name of an installed engine.
        replicas: Number of members.
        byzantine: Index of the member whose messages are mutated.
        seed: Seed of the schedule that all cases share.
        step: Run only one in every `step` cases.
        executor: Runs the cases; by default they run in this process. Use a process pool for a full sweep.
        progress: Called with each case and its outcome.

    Returns:
        The number of cases, the mutated message types, and the violations.
    """
    chosen: Sequence[MutationCase] = mutation_cases(engine, replicas=replicas, byzantine=byzantine, seed=seed)[::step]
    ran = map(run_mutation_case, chosen) if executor is None else executor.map(run_mutation_case, chosen)
    model = load_engine(engine).fault_model
    tolerates = model is FaultModel.BYZANTINE and Quorum.of(model, replicas).faults > 0
    findings: list[tuple[MutationCase, str]] = []
    for case, outcome in zip(chosen, ran, strict=True):
        progress(case, outcome)
        # An engine that tolerates only crashes must not raise; the others must keep every rule.
        broken = (violation for violation in outcome.violations if tolerates or _RAISED in violation)
        findings += [(case, violation) for violation in broken]
    return SweepResult(len(chosen), tuple(dict.fromkeys(case.message for case in chosen)), tuple(findings))
