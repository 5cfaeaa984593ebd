"""Whole chains under scripted faults, with sound, foreign and broken engines."""

from collections.abc import Callable
from functools import partial

import pytest
from msgspec.structs import replace

from bftkit.chain import EngineChoice
from bftkit.chain.formats.messages import FetchLastVote, LastVote, Proposal, Vote
from bftkit.chain.protocol.health.status import status_of
from bftkit.core import EngineSpec
from bftkit.testing.faults.disk_files import CrashMode
from bftkit.testing.faults.profile import profile_of
from bftkit.testing.faults.random_choices import Choices
from bftkit.testing.simulator.byzantine import BEHAVIOURS, mutate_engine
from bftkit.testing.simulator.schedule import ChainSchedule
from bftkit.testing.simulator.world import ChainWorld
from tests.chain.worlds import EXACT, engines, running
from tests.portions import one_in
from tests.testing.conformance.broken_engines import BROKEN
from tests.testing.conformance.tendermint import COUNTING_HEADS, FORKING, tendermint_spec
from tests.testing.template.simplex import FINALIZE_AFTER_NULLIFY, simplex_spec

FOREIGN = {"simplex": simplex_spec, "tendermint": tendermint_spec}


def leader_of(world: ChainWorld) -> int:
    return world.nodes[0].machine.ordering.engine.leader


@engines
@pytest.mark.parametrize("size", [1, pytest.param(4, marks=pytest.mark.full)])
def test_a_crash_at_any_disk_operation_of_a_change_loses_nothing(engine, size):
    for operations in range(1, 30, 1 if size == 1 else 3):
        world = ChainWorld((1,) * size, engine, EXACT, block_interval_ms=20)
        world.changes = lambda height: (world.stakes([2] * size) if height == 3 else None, None)
        world.set_busy(is_busy=True)
        world.start()
        world.expect_blocks(2)
        for node in world.nodes:
            node.disk.crash_after(operations)
        world.expect("the crashes", lambda: world.environment.counters["crashes"] == size or world.checks.height > 20)
        world.run(1_000, lambda: len(world.correct) == size)
        world.expect_blocks(4)
        assert world.checks.results[3].next_validators.quorum.powers == (2,) * size


@engines
@pytest.mark.full
def test_a_validator_that_was_away_for_many_windows_votes_again(engine):
    world = running(engine, term_ms=10**7)
    world.nodes[3].crash(CrashMode.NOTHING)
    world.expect_blocks(80)
    world.nodes[3].start()
    world.nodes[1].crash()
    world.expect_blocks(5, within_ms=8_000)


def test_a_new_node_catches_up_through_a_full_node_alone():
    world = ChainWorld((1, 0, 0), "raft", EXACT, block_interval_ms=10)
    world.drops = lambda sender, receiver, message: {sender, receiver} == {0, 2}
    world.changes = lambda height: (world.stakes([height, 0, 0]), ("pbft", {}) if height == 5 else None)
    world.set_busy(is_busy=True)
    world.start()
    world.expect_blocks(20)


@engines
@pytest.mark.full
@pytest.mark.parametrize("name", [name for name, behaviour in BEHAVIOURS.items() if behaviour is not mutate_engine])
def test_a_leader_that_runs_its_engine_correctly_but_attacks_the_chain_stalls_no_engine(engine, name):
    world = running(engine)
    attacker = world.corrupt(leader_of(world), BEHAVIOURS[name])
    world.expect_blocks(12)
    if name == "equivocates":
        assert attacker.key in [each.validator for block in world.checks.blocks.values() for each in block.evidence]


@engines
def test_a_cheating_leader_gets_no_height(engine):
    world = running(engine)
    cheater = world.corrupt(leader_of(world))
    cheater.ledger.cheats = True
    start = world.checks.height + 1
    world.expect_blocks(8)
    assert cheater.key not in [block.proposer for height, block in world.checks.blocks.items() if height > start]


def test_a_cheating_raft_leader_with_the_most_power_does_not_keep_the_lead():
    world = ChainWorld((1_001, 1_000, 1_000, 1, 1, 1, 1), "raft", EXACT)
    world.corrupt(0).ledger.cheats = True
    world.set_busy(is_busy=True)
    world.start()
    world.expect_blocks(10, within_ms=15_000)


def test_a_raft_leader_that_withholds_its_block_is_replaced():
    world = running("raft")
    leader = leader_of(world)
    world.drops = lambda sender, receiver, message: sender == leader and isinstance(message, Proposal)
    world.expect_blocks(8, within_ms=10_000)


@pytest.mark.full
def test_a_raft_leader_on_slow_links_is_not_deposed():
    profile = replace(EXACT, link_us=(600_000, 0))
    world = ChainWorld((1, 1, 1, 1), "raft", profile, timeout_ms=3_000)
    world.set_busy(is_busy=True)
    world.start()
    world.expect_blocks(8, within_ms=60_000)


def test_a_validator_with_a_slow_application_is_in_the_certificates():
    world = running("pbft", block_interval_ms=400)
    world.nodes[2].call_us = dict.fromkeys(("validate", "execute", "commit"), 80_000)
    world.expect_blocks(6)
    assert [len(block.last_certificate.votes) for block in world.checks.blocks.values()][-5:] == [4] * 5


@engines
def test_a_diverging_validator_stops_and_the_others_continue(engine):
    world = running(engine)
    node = world.nodes[leader_of(world)]
    node.ledger.diverges_at, node.may_halt = world.checks.height + 2, True
    world.expect("the divergence", lambda: node.error is not None)
    world.expect_blocks(3)
    assert f"app hash of block {node.ledger.diverges_at} " in str(node.error)
    assert node.height < node.ledger.diverges_at


@engines
def test_a_result_that_is_not_deterministic_halts_the_chain_and_no_restart_signs_another(engine):
    world = running(engine)
    height = world.checks.height + 2
    for node in world.nodes[:2]:
        node.ledger.diverges_at = height
    for _ in range(2):
        world.run(2_000)
        assert all("split-votes" in [report.code for report in node.reports] for node in world.nodes)
        for node in world.nodes:
            node.ledger.diverges_at, node.reports = None, []
            node.crash(CrashMode.KILL, 1_000)
    world.run(2_000)
    assert world.checks.height == height - 1


@pytest.mark.parametrize(("listed", "survives"), [(["raft"], True), ([], False)])
def test_three_raft_validators_survive_a_crash_only_if_the_genesis_allows_a_majority(listed, survives):
    world = running("raft", (1, 1, 1), majority_engines=listed)
    world.nodes[leader_of(world)].crash()
    goal = world.checks.height + 5
    assert world.run(8_000, lambda: world.checks.height >= goal) is survives


@pytest.mark.full
@pytest.mark.parametrize("name", FOREIGN)
def test_a_foreign_engine_runs_a_chain_and_is_swapped_out_and_in(name):
    world = running(name, (3, 4, 4, 4), specs=[FOREIGN[name]()])
    world.expect_blocks(20)
    for engine in ("pbft", name):
        for node in world.nodes:
            node.configure(EngineChoice(engine))
        world.expect("the swap", lambda: world.checks.engine.name == engine)
        world.expect_blocks(3)
    world.nodes[0].crash()
    world.expect_blocks(6)


def outcome_of(engine, seed, **keywords):
    size = (4, 4, 1, 5, 4, 7, 3)[seed % 7]
    return ChainSchedule(Choices(seed), profile_of("all", seed), engine, size, **keywords).finish()


@pytest.mark.full
@pytest.mark.parametrize("seed", one_in(15, range(40)))
@pytest.mark.parametrize("engine", ["raft", "pbft", "hotstuff", *FOREIGN])
def test_random_schedules(engine, seed):
    assert outcome_of(FOREIGN[engine]() if engine in FOREIGN else engine, seed).violations == ()


@pytest.mark.full
def test_a_schedule_depends_only_on_its_seed():
    assert outcome_of("hotstuff", 2) == outcome_of("hotstuff", 2)


def forked(sides) -> tuple[ChainWorld, list[bytes]]:
    """Let PBFT with too small a quorum decide on both sides of a partition. Instances 0 and 4 are the primary."""
    spec = BROKEN["adversary"]
    world = ChainWorld((1, 1, 1, 1), spec.name, EXACT, specs=[spec], twins=[0])
    world.checks.blames_fairly = False
    votes = {}

    def partition(sender, receiver, message) -> bool:
        if isinstance(message, Vote) and message.height == 1:
            votes[sender] = message.result.block_hash
        return sides[sender] != sides[receiver] and not isinstance(message, FetchLastVote | LastVote)

    world.drops = partition
    world.submit(b"only the twin has this", 4)
    world.set_busy(is_busy=True)
    world.start()
    world.expect("the decisions", lambda: {1, 2} <= votes.keys(), within_ms=5_000)
    world.run(500)
    world.drops = None
    return world, [votes[1], votes[2]]


def test_when_the_engine_forks_only_the_side_with_more_than_two_thirds_finalizes():
    world, (minority, majority) = forked("aabbb")
    node = world.nodes[1]
    node.may_halt = True
    world.expect("the minority has stopped", lambda: node.error is not None)
    assert minority != majority == world.checks.blocks[1].hash and node.height == 0
    node.is_retired = False
    node.start()
    world.expect("the minority has caught up", lambda: node.height > 0)


def test_when_the_engine_forks_and_no_side_has_enough_power_the_chain_halts():
    world, (one, other) = forked("aabcb")
    world.nodes[3].crash()
    world.run(3_000)
    assert one != other
    assert world.checks.height == 0
    assert status_of(world.nodes[1].machine).waiting_for == "votes for block 1"


CANNOT_START = ("any-input", "calm", "declared", "options", "surplus")

BROKEN_ENGINES: dict[str, Callable[[], EngineSpec]] = {
    "simplex finalizes after nullify": lambda: simplex_spec(FINALIZE_AFTER_NULLIFY),
    "tendermint counts heads": lambda: tendermint_spec(COUNTING_HEADS),
    **{f"tendermint: {name}": partial(tendermint_spec, *edits) for name, edits in FORKING.items()},
    **{name: partial(replace, spec) for name, spec in BROKEN.items() if name not in CANNOT_START},
}


def broken_outcome(name: str, seed: int):
    profile = replace(profile_of("all", seed), byzantine=1)
    return ChainSchedule(Choices(seed), profile, BROKEN_ENGINES[name](), 4, is_sound=False).finish()


@pytest.mark.full
@pytest.mark.parametrize("name", one_in(12, BROKEN_ENGINES))
def test_a_broken_engine_neither_forks_the_chain_nor_finalizes_an_invalid_block(name):
    outcomes = [broken_outcome(name, seed) for seed in (0, 1)]
    assert [outcome.violations for outcome in outcomes] == [(), ()]
    assert any(outcome.commits for outcome in outcomes)
