"""Progress under the real validator: the engine runs a simulated chain, also against strategic leaders.

The other properties allow a bare engine a minute for a decision. A chain needs more: a correct leader's block within a
few message delays, a new engine for each term, and a bounded cost for each faulty leader, whatever that leader does to
look busy. `bftkit.testing.simulator.progress` derives these bounds.
"""

from collections.abc import Iterator
from contextlib import contextmanager
from functools import partial
from typing import Any

from msgspec.structs import replace

from bftkit.core.engine import EngineSpec
from bftkit.testing.campaign.shrink import PROMISE, RecordedCase, record_case, shrink_case
from bftkit.testing.conformance.case import Property, Trial, promise
from bftkit.testing.engine_specs import library_specs
from bftkit.testing.engines.declared import accepted_powers, chain_quorum, refuses
from bftkit.testing.engines.group import EngineGroup
from bftkit.testing.engines.powers import draw_shared_powers
from bftkit.testing.failure import Failure
from bftkit.testing.faults.profile import Profile
from bftkit.testing.faults.random_choices import Choices
from bftkit.testing.simulator.engine_checks import EngineChecks
from bftkit.testing.simulator.journal import Journal
from bftkit.testing.simulator.progress import expect_progress
from bftkit.testing.simulator.strategies import STRATEGIES
from bftkit.testing.simulator.world import ChainWorld, short_choice
from bftkit.testing.violation import Violation

_TIMELY = Profile(link_us=(10_000, 1_000), sync_us=(0, 0), apply_us=(0, 0))
_BLOCK_INTERVAL_MS = 100
_TERM_MS = 250
"""A term of a few blocks."""

_SCHEDULES = 2
"""Number of random schedules for each seed."""

_on_a_chain = partial(promise, group="progress", on_a_chain=True, once=True, seeds=1)


def _rotates(spec: EngineSpec, members: int) -> bool:
    """Return whether the engine changes its leader after a block by itself, as Simplex and Tendermint do."""
    group = EngineGroup(spec, members).start()
    leaders = set()
    for number in range(3):
        group.submit(f"b{number}")
        group.run(_TERM_MS)
        leaders.add(group.instances[0].engine.leader)
    return len(leaders - {None}) > 1


def _powers(trial: Trial) -> tuple[int, ...]:
    if trial.seed % 2:
        return (1,) * trial.members
    quorum_of = partial(chain_quorum, trial.spec)
    return accepted_powers(trial.spec, lambda: draw_shared_powers(quorum_of, trial.members, trial.random))


def _term_ms(trial: Trial) -> int:
    """Return a short term, or 0 for an engine that rotates: with a longer term, many of its blocks would be void."""
    return 0 if _rotates(trial.spec, trial.members) else _TERM_MS


@contextmanager
def _busy_chain(trial: Trial, story: str, advice: str, **rules: Any) -> Iterator[ChainWorld]:
    """Create a chain whose applications always have work, and add the story and the advice to any violation."""
    rules = {"block_interval_ms": _BLOCK_INTERVAL_MS, **rules}
    powers, journal = _powers(trial), Journal() if trial.traced else None
    choices, name = Choices(trial.seed), trial.spec.name
    world = ChainWorld(powers, name, _TIMELY, choices=choices, specs=[trial.spec], journal=journal, **rules)
    world.checks.engines = EngineChecks()
    trial.chains += 1
    try:
        world.set_busy(is_busy=True)
        yield world
    except Violation as violation:
        settings = " ".join(f"{rule}={value}" for rule, value in rules.items())
        trial.story = [f"chain powers={','.join(map(str, powers))} {settings}", story]
        trial.trace, trial.journal = [] if journal is None else journal.trace(), journal
        raise Violation(f"{violation}\n{advice}") from violation


def _expect_turns(trial: Trial, world: ChainWorld) -> None:
    """Check the rate and the shares until each validator had a turn, or only the blocks if the leader is fixed."""
    if trial.settings.replaces_leader:
        expect_progress(world, trial.members)
    else:
        world.expect_blocks(3 * trial.members, trial.bound_ms)


def _faulty(trial: Trial, world: ChainWorld) -> int:
    """Choose a validator that both the chain and its engine can do without."""
    quorum = chain_quorum(trial.spec, world.genesis.validator_set.quorum.powers)
    return trial.random.choice([member for member in range(trial.members) if quorum.tolerates([member])])


@_on_a_chain("chain")
def chain(trial: Trial) -> None:
    """Without faults, each block of a chain is final within a few message delays, and no leader loses its turn."""
    advice = (
        "Propose each offer, vote for each validated block and commit each decision at once, without waiting for a "
        "timer or for a further block. Each term builds a new engine, whose positions start at 1 and whose first "
        "leader is `context.leaders.leader(0)`."
    )
    for term_ms in sorted({0, _term_ms(trial)}):
        for depth in (1, 4):
            # With the shorter interval, a block is due before its parent is final.
            rules = {"term_ms": term_ms, "depth": depth, "block_interval_ms": _BLOCK_INTERVAL_MS // depth}
            with _busy_chain(trial, "all validators are correct", advice, **rules) as world:
                world.start()
                _expect_turns(trial, world)


@_on_a_chain("strategies", needs_faults=True, needs_new_leader=True)
def strategies(trial: Trial) -> None:
    """A validator that follows a Byzantine strategy costs a chain at most its term and a few timeouts."""
    term_ms = _term_ms(trial)
    for name, strategy in STRATEGIES.items():
        advice = (
            f"One validator follows the strategy `{strategy.__name__}`: {strategy.__doc__} Only the host can tell "
            "whether a leader makes progress. Act on every `SuspectLeader`, even if the leader has just proposed or "
            "committed, and never leave a view because members with at most f of the power ask for it."
        )
        depth = trial.random.choice((1, 4))
        with _busy_chain(trial, f"one validator {name}", advice, term_ms=term_ms, depth=depth) as world:
            world.attack(_faulty(trial, world), strategy)
            world.start()
            expect_progress(world, trial.members)


@_on_a_chain("swaps", needs_faults=True)
def swaps(trial: Trial) -> None:
    """A running chain swaps to each installed built-in engine and back, while one validator is down."""
    advice = (
        "After a swap, the engine is built from the initial checkpoint, whatever the height of the chain. Treat a "
        "`BlockRef` as opaque, and do not wait for all members before the first block."
    )
    story = "one validator is down, and the engine is swapped for each built-in one that can run the chain, and back"
    with _busy_chain(trial, story, advice, term_ms=_term_ms(trial)) as world:
        # An engine with a fixed leader needs that leader.
        down = [_faulty(trial, world)] if trial.settings.replaces_leader else []
        for member in down:
            world.nodes[member].is_retired = True
        world.start()
        others = [each for each in library_specs() if each.name != trial.spec.name and _can_run(each, world, down)]
        for spec in (each for other in others for each in (other, trial.spec)):
            choice = short_choice(spec)
            for node in world.correct:
                node.configure(choice)
            world.expect(f"the swap to {spec.name}", partial(_runs, world, spec), trial.bound_ms)
            world.expect_blocks(trial.members, trial.bound_ms)


def _can_run(spec: EngineSpec, world: ChainWorld, down: list[int]) -> bool:
    validators = world.genesis.validator_set.quorum
    return not refuses(spec, validators.powers) and chain_quorum(spec, validators.powers).tolerates(down)


def _runs(world: ChainWorld, spec: EngineSpec) -> bool:
    return world.checks.engine.name == spec.name


def _failed_schedule(trial: Trial) -> RecordedCase | None:
    for seed in range(_SCHEDULES * trial.seed, _SCHEDULES * (trial.seed + 1)):
        case, outcome = record_case(seed, engine=trial.spec, validators=trial.members)
        trial.chains += 1
        if not outcome.ok:
            return case
    return None


def _schedules(trial: Trial) -> None:
    if (case := _failed_schedule(trial)) is not None:
        raise Violation(case.violation)


def _with_smallest_schedule(trial: Trial, failure: Failure) -> Failure:
    if (case := _failed_schedule(trial)) is None:
        return failure
    smallest = shrink_case(case, max_runs=trial.property.max_runs).case.failure(failure.again)
    return replace(smallest, members=failure.members, seed=failure.seed)


schedules: Property = Property(
    "schedules",
    "progress",
    PROMISE,
    _schedules,
    needs_faults=True,
    needs_new_leader=True,
    on_a_chain=True,
    once=True,
    seeds=1,
    max_runs=20,
    explain=_with_smallest_schedule,
)

PROPERTIES = (chain, strategies, swaps, schedules)
