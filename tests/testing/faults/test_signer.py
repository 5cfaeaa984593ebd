"""Simulated groups whose members have signers."""

import pytest
from msgspec.structs import replace

from bftkit.protocol.reconfig.change import Change
from bftkit.replication.member.signing import PROBE_MS, SILENT_MS
from bftkit.testing import Profile, World, run_schedule
from bftkit.testing.faults.profile import profile_of
from bftkit.testing.simulation import _advance, settle

ENGINES = ("pbft", "hotstuff", "raft")
TWINS = Profile(signers=1, signer_faults=0.02, byzantine=1, twins=True, partitions=2, duration_ms=600, think_ms=20)
TROUBLED = Profile(signers=4, signer_faults=0.1, swaps=2, duration_ms=600, clients=2, envelopes=4)


@pytest.mark.parametrize("engine", ENGINES)
def test_a_member_without_its_signer_follows_and_says_so_and_votes_again_when_it_is_back(engine):
    world = World(1, Profile(signers=4, checks_health=True, clients=1, think_ms=300), engine=engine)
    world.start()
    node = world.nodes[0]
    assert _advance(world, 2_000, lambda: node.executor.height and not node.member.health.problem)
    node.signer.crash(10**9)
    _advance(world, PROBE_MS + SILENT_MS + 1_000)
    signing, health, client = node.member.signing, node.member.health, world.add_client("late", 4)
    answers = signing.status().answers
    assert _advance(world, 10_000, lambda: client.done and node.executor.height >= client.height)
    assert (signing.problem, signing.status().answers) == ("its signer does not answer", answers)
    if engine == "raft":  # its votes are not signed
        assert (health.problem, health.activity()) == ("", None)
    else:
        assert health.problem == health.activity().text == signing.problem
        assert world.nodes[1].member.leadership.tolerated_failures == 0
    node.signer.crash(0)
    world.members.switch_off(world.nodes[3])  # no quorum without the first member
    client = world.add_client("later", 4)
    assert _advance(world, 30_000, lambda: client.done and not (signing.problem or health.problem))
    settle(world)
    assert signing.status().refusals == 0


def test_raft_without_a_majority_of_signers_stops_at_its_window_and_says_so():
    profile = Profile(signers=4, checks_health=True, checkpoint_interval=2, clients=1, envelopes=20, think_ms=5)
    world = World(1, profile, engine="raft")
    world.start()
    gone = world.nodes[:2]
    for node in gone:
        node.signer.crash(10**9)
    assert _advance(world, 10_000, lambda: all("signer" in node.member.health.problem for node in gone))
    assert all(node.replica.commits.position == node.replica.settings.window for node in gone)
    gone[0].signer.crash(0)
    client = world.add_client("late", 2)
    assert _advance(world, 10_000, lambda: client.done and not any(node.member.health.problem for node in gone))


@pytest.mark.parametrize("engine", ENGINES)
def test_a_needed_member_goes_on_with_a_new_key(engine):
    world = World(1, Profile(signers=4, clients=1, envelopes=2), engine=engine)
    world.start()
    node = world.nodes[0]
    config = world.operators.with_new_key(node.first.genesis.config, node.first.name)
    world.operators.request(node.first.genesis, Change(config, expires=1_000))
    assert _advance(world, 30_000, lambda: all(each.replica.settings.epoch for each in world.nodes))
    world.members.switch_off(world.nodes[3])
    client = world.add_client("late", 2)
    assert _advance(world, 30_000, lambda: client.done)
    assert (node.member.signing.problem, node.member.signing.status().refusals) == ("", 0)


@pytest.mark.parametrize("engine", ENGINES[:2])
def test_twins_with_one_signer_are_refused_and_leave_no_evidence(engine):
    for seed in range(20):
        outcome = run_schedule(seed, engine=engine, profile=TWINS)
        assert (outcome.violations, outcome.counters.get("accused")) == ((), None)
        if outcome.counters.get("signer refused"):
            return
    pytest.fail("the twins have never disagreed")


def test_a_run_with_troubled_signers_repeats_itself():
    first, second = (run_schedule(1, profile=TROUBLED) for _ in range(2))
    assert (first.violations, first) == ((), second)
    assert any("signer" in fault for fault in first.faults_hit)


def test_only_their_own_profile_has_signers_also_behind_twins_and_restored_disks():
    drawn = [profile_of("signer", seed) for seed in range(30)]
    assert all(profile.signers for profile in drawn)
    assert all(any(getattr(one, field) for one in drawn) for field in ("twins", "set_backs", "swaps", "signer_faults"))
    assert not any(profile_of("all", seed).signers for seed in range(30))


@pytest.mark.parametrize("engine", ENGINES)
@pytest.mark.parametrize("seed", [13, *(pytest.param(seed, marks=pytest.mark.slow) for seed in range(6))])
def test_a_group_with_signers_survives_all_faults(engine, seed):
    assert run_schedule(seed, engine=engine, profile="signer").violations == ()


@pytest.mark.slow
@pytest.mark.parametrize("engine", ENGINES)
@pytest.mark.parametrize("seed", range(6))
def test_votes_that_are_logged_but_not_signed_at_a_crash_stop_no_group(engine, seed):
    profile = replace(
        TROUBLED, power_cuts=3, crashes_at_output=4, checkpoint_interval=2, duration_ms=3_000, envelopes=12
    )
    assert run_schedule(seed, engine=engine, profile=profile).violations == ()


@pytest.mark.slow
@pytest.mark.parametrize("engine", ENGINES)
@pytest.mark.parametrize("gone", [1, 4])
def test_a_group_needs_its_member_again_after_a_long_outage_under_load(engine, gone):
    world = World(2, Profile(signers=4, checkpoint_interval=2, clients=2, envelopes=80, think_ms=5), engine=engine)
    world.start()
    _advance(world, 100)
    for node in world.nodes[:gone]:
        node.signer.crash(60_000_000)
    _advance(world, 60_000)
    world.members.switch_off(world.nodes[3])
    client = world.add_client("later", 12)
    assert _advance(world, 60_000, lambda: client.done)
    status = world.nodes[0].member.signing.status()
    assert status.refusals == 0
    assert status.dropped or gone == 4 or engine == "raft"
    settle(world)
