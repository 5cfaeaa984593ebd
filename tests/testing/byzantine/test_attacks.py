"""What attacks on throughput leave to correct members, in virtual time.

The bounds are those of docs/explanation/how-members-share-the-work.md.
"""

import pytest
from msgspec.structs import replace

from benchmarks.fair_share import PROFILE, Run, alone, combination, fair_share, undisturbed
from bftkit.core.batch import FULL_US
from bftkit.core.epoch import Limits
from bftkit.errors import ConfigurationError
from bftkit.replication.member.rate_limiter import BURST_US
from bftkit.replication.replica.batching.leader_watch import PROMPT_MS
from bftkit.testing import World, finish
from bftkit.testing.byzantine.attacks import ATTACKS, idle_commands, keep_backlog
from bftkit.testing.faults.profile import Profile

ENGINES = ("pbft", "hotstuff")
WINDOW_MS = Limits().open_batches * FULL_US / 1_000
TIMEOUT_MS = 1_000
QUIET_MS = 10
"""What a command takes at most without an attack, and six round trips."""

QUICK = {("pbft", 4, "proposing just in time")}


def cases(names):
    every = ((engine, replicas, name) for engine in ENGINES for replicas in (4, 7) for name in names)
    return [pytest.param(*case, marks=() if case in QUICK else pytest.mark.slow) for case in every]


@pytest.mark.parametrize(("engine", "replicas", "name"), cases(ATTACKS))
@pytest.mark.timeout(1500)
def test_correct_members_with_a_backlog_get_two_thirds_of_their_fair_share(engine, replicas, name):
    assert fair_share(engine, replicas, alone(name, replicas)) >= 2 / 3


@pytest.mark.slow
@pytest.mark.parametrize(("engine", "replicas", "seed"), cases(range(5)))
@pytest.mark.timeout(1500)
def test_they_do_so_under_combined_attacks_too(engine, replicas, seed):
    assert fair_share(engine, replicas, combination(seed, replicas), seed) >= 2 / 3


@pytest.mark.slow
@pytest.mark.parametrize("engine", ENGINES)
def test_a_member_with_nearly_all_of_the_load_gets_the_whole_group(engine):
    run = Run(engine, 4, {})
    run.load([2])

    def trickle() -> None:
        for node in run.correct:
            node.run_when_resumed(keep_backlog, node, idle_commands(1, 100), 100, 1)
        run.world.events.after(100_000, trickle)

    trickle()
    run.wait(500)
    assert run.throughput() >= 0.95 * undisturbed(engine, 4)
    assert [node.member.counters.throttled for node in run.correct] == [0] * 4


@pytest.mark.parametrize("replicas", [4, pytest.param(7, marks=pytest.mark.slow)])
def test_under_a_correct_leader_a_lone_caller_waits_for_a_window_and_the_savings_of_each_attacker(replicas):
    faults = (replicas - 1) // 3
    attacks = dict.fromkeys(range(1, faults + 1), ("full batches", "votes with wrong signatures", "old commits"))
    run = Run("pbft", replicas, attacks)
    run.wait(300)
    delays = run.lone_delays_ms(1_500)
    assert WINDOW_MS / 2 < max(delays) <= QUIET_MS + faults * (WINDOW_MS + BURST_US / 1_000)


@pytest.mark.parametrize(("engine", "replicas", "name"), cases(ATTACKS))
def test_a_faulty_leader_costs_a_lone_caller_a_bounded_time_and_nothing_lasts(engine, replicas, name):
    attacks = alone(name, replicas)
    run, faults = Run(engine, replicas, attacks), len(attacks)
    run.wait(300)
    usual_ms = QUIET_MS + faults * (2 * WINDOW_MS + BURST_US / 1_000) + PROMPT_MS
    long = [delay for delay in run.lone_delays_ms(4_000 * faults) if delay > usual_ms]
    # The timeout grows with each turn that fails in a row: HotStuff's by half, and PBFT's doubles.
    turns = 2**faults - 1
    if engine == "pbft":
        assert sum(long) <= turns * 5 * 1.25 * TIMEOUT_MS
    assert max(long, default=0) <= usual_ms + turns * 2 * TIMEOUT_MS
    run.world.heal()
    run.wait(2_000)
    assert sorted(delays := run.lone_delays_ms(500))[len(delays) // 2] <= 2 * QUIET_MS


def test_a_primary_that_is_slow_just_within_the_timeout_is_replaced():
    run = Run("pbft", 4, {0: ("proposing just in time",)})
    delays = run.lone_delays_ms(6_000)
    assert 0.7 * TIMEOUT_MS <= delays[1] < TIMEOUT_MS
    assert delays[-1] <= QUIET_MS
    assert {node.replica.engine.view for node in run.correct} == {1}


def test_a_correct_primary_stays_over_long_links():
    run = Run("pbft", 4, {}, profile=replace(PROFILE, link_us=(60_000, 40_000)))
    run.wait(1_000)
    assert min(run.lone_delays_ms(20_000)) > 2 * PROMPT_MS
    assert {node.replica.engine.view for node in run.correct} == {0}


@pytest.mark.slow
def test_an_origin_that_withholds_its_batches_cannot_have_a_correct_primary_replaced():
    run = Run("pbft", 4, {1: ("batches of one command", "batches only on request")})
    run.world.nodes[1].behaviour = lambda to, message: [] if to == 0 and hasattr(message, "blob") else [(to, message)]
    run.wait(8_000)
    assert run.correct[0].replica.commits.used.low[1] > 100
    assert {node.replica.engine.view for node in run.correct} == {0}


@pytest.mark.parametrize("engine", ENGINES)
def test_attacks_are_a_part_of_ordinary_runs(engine):
    outcome = finish(World(1, Profile(duration_ms=500, byzantine=1, attacks=True), engine=engine))
    assert outcome.ok, outcome.violations
    assert any(f"byzantine: {name}" in outcome.faults_hit for name in ATTACKS)


def test_an_unknown_attack_is_refused_with_the_names():
    with pytest.raises(ConfigurationError, match=r"unknown attack 'bribery'.*full batches"):
        World(0, byzantine={0: ("bribery",)})
