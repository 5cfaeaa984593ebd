"""The planned faults of a schedule: each kind strikes, and none strikes after the fault phase."""

from collections import Counter

import pytest

from bftkit.errors import ConfigurationError
from bftkit.testing import Journal, Profile, run_schedule
from bftkit.testing.faults.plan import draw_faults
from bftkit.testing.faults.profile import PLANNED
from bftkit.testing.faults.random_choices import Choices
from bftkit.testing.simulator.schedule import ChainSchedule
from tests.portions import one_in


@pytest.mark.parametrize("kind", one_in(6, PLANNED))
def test_every_planned_fault_happens_and_a_single_validator_survives_it(kind):
    outcome = run_schedule(3, engine="raft", validators=1, profile=Profile(**{kind: 6}, duration_ms=1_000))
    assert outcome.ok, outcome.violations
    assert outcome.faults_hit[kind]


@pytest.mark.parametrize("kind", one_in(6, PLANNED))
def test_no_fault_strikes_after_the_fault_phase(kind):
    """Neither does a later step of an earlier fault, although each fault lasts longer than the phase."""
    profile = Profile(**{kind: 5}, duration_ms=300, down_ms=(400, 100))
    schedule = ChainSchedule(Choices(1), profile, "raft", 1)
    environment, network, seen = schedule.world.environment, schedule.world.network, []
    environment.events.after(300_001, lambda: seen.append(Counter(environment.hits)))
    assert schedule.finish().ok
    assert seen == [environment.hits]
    assert not any([*network._cuts, *network._clogs, *network._pace_us, *network._held])


def test_a_crashed_node_comes_back_after_the_time_that_was_drawn():
    journal, profile, seed = Journal(), Profile(crashes=1, down_ms=(100, 0)), 2
    schedule = ChainSchedule(Choices(seed), profile, "raft", 1, journal=journal)
    schedule.finish()
    (fault,) = draw_faults(profile, len(schedule.world.nodes), Choices(seed).random("faults"))
    life = [(each.at_us, each.kind) for each in journal.entries if each.who == fault.members[0] and each.to is None]
    assert [each for each in life if each[1] in ("starts", "crashes")][:3] == [
        (0, "starts"),
        (fault.at_us, "crashes"),
        (fault.at_us + 100_000, "starts"),
    ]


@pytest.mark.slow
def test_a_fault_that_lasts_minutes_costs_few_events():
    short, long = (run_schedule(1, profile=Profile(duration_ms=300, outage_ms=ms)) for ms in (0, 300_000))
    assert long.ok and long.virtual_ms > 300_000 and any(kind.startswith("long ") for kind in long.faults_hit)
    assert long.events < short.events + 20_000


def test_some_schedules_have_signers():
    schedules = (ChainSchedule(Choices(seed), Profile(crashes=3, duration_ms=500), "pbft", 1) for seed in range(64))
    schedule = next(each for each in schedules if all(node.signer for node in each.world.nodes))
    assert schedule.finish().ok
    assert any(node.signer and node.signer(schedule.world.genesis.hash, ()).height for node in schedule.world.nodes)


def test_some_schedules_mount_the_volumes_of_several_nodes_late():
    profile = Profile(lost_data=True, duration_ms=1_000)
    for seed in range(16):
        outcome = run_schedule(seed, engine="raft", validators=3, profile=profile)
        assert outcome.ok, outcome.violations
        if outcome.faults_hit.get("volume mounted late") and outcome.faults_hit["data emptied"] > 1:
            return
    pytest.fail("no schedule has two lost logs")


def test_an_unknown_option_is_refused():
    with pytest.raises(ConfigurationError, match="invalid options for pbft"):
        run_schedule(1, settings=(("colour", "blue"),))
