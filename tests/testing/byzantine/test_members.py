"""Which members of a simulated group are Byzantine, and how many may be."""

from __future__ import annotations

import pytest

from bftkit.errors import ConfigurationError
from bftkit.testing.byzantine.members import CUSTOM
from bftkit.testing.faults.profile import Profile
from bftkit.testing.sim.world import World
from bftkit.testing.simulation import finish, run_schedule

ROTTING = Profile(
    rot=4, crashes=3, clients=2, envelopes=12, checkpoint_interval=2, snapshot_positions=4, duration_ms=2_000
)


def says_all(to, message):
    return [(to, message)]


def says_nothing(to, message):
    return []


@pytest.mark.parametrize(
    ("arguments", "says"),
    [
        ({"byzantine": {0: "silent", 1: "silent"}}, "pbft tolerates 1 of 4, got 2"),
        ({"byzantine": dict.fromkeys(range(3), says_all), "replicas": 7}, "tolerates 2 of 7, got 3"),
        ({"byzantine": {0: "silent"}, "engine": "raft"}, "raft tolerates 0 of"),
        ({"byzantine": {0: "silent"}, "engine": "solo", "replicas": 1}, "solo tolerates 0 of"),
        ({"byzantine": {4: "silent"}}, "index must be between 0 and 3, got 4"),
        ({"byzantine": {-1: "silent"}}, "index must be between 0 and 3, got -1"),
        ({"byzantine": {1: "polite"}}, "unknown behaviour 'polite': use one of "),
    ],
)
def test_too_many_or_unknown_byzantine_members_are_rejected(arguments, says):
    with pytest.raises(ConfigurationError, match=says):
        World(1, **arguments)


@pytest.mark.parametrize("members", [4, 7])
def test_drawn_and_given_byzantine_members_stay_within_the_tolerance(members):
    for seed in range(20):
        world = World(seed, Profile(byzantine=31, twins=seed % 2 > 0), replicas=members, byzantine={2: "silent"})
        dishonest = {node.index for node in world.nodes if not node.honest}
        assert 2 in dishonest
        assert world.checkers.suspects[2] == "silent"
        assert len(dishonest) == len(world.checkers.suspects) == world.tolerated
        twins = {index for index, places in enumerate(world.instances) if len(places) > 1}
        assert {node.index for node in world.nodes if node.behaviour is not None} == dishonest - twins


def test_the_atlas_counts_byzantine_members():
    for seed in range(20):
        world = World(seed, ROTTING, byzantine={seed % 4: "silent"})
        assert world.atlas.victims == ()
        world = World(seed, ROTTING, replicas=7, byzantine={seed % 7: says_nothing})
        assert len(world.atlas.victims) == 1
        assert seed % 7 not in world.atlas.victims


@pytest.mark.slow
def test_a_byzantine_member_beside_disk_damage_is_tolerated():
    for seed in range(12):
        outcome = run_schedule(seed, profile=ROTTING, byzantine={seed % 4: "silent"})
        assert outcome.ok, (seed, outcome.violations)


def test_a_custom_behaviour_counts_when_it_changes_a_message():
    changing = World(1, Profile(clients=1, envelopes=4), byzantine={3: says_nothing})
    assert changing.checkers.suspects == {3: CUSTOM}
    assert finish(changing).faults_hit[f"byzantine: {CUSTOM}"] == 1
    unchanged = World(1, Profile(clients=1, envelopes=4), byzantine={3: says_all})
    assert set(finish(unchanged).faults_hit) <= {"invented answers"}
