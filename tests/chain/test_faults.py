"""Whole chains under scripted faults, with sound, foreign and broken engines."""

from collections.abc import Callable
from functools import partial

import pytest
from msgspec.structs import replace

from bftkit.chain import EngineChoice
from bftkit.chain.protocol.messages import Proposal, Status, Vote
from bftkit.chain.protocol.status import status_of
from bftkit.core import EngineSpec
from bftkit.testing.faults.disk_files import CrashMode
from bftkit.testing.faults.profile import profile_of
from bftkit.testing.faults.random_choices import Choices
from bftkit.testing.simulator.byzantine import BEHAVIOURS, mutate_engine
from bftkit.testing.simulator.schedule import ChainSchedule
from bftkit.testing.simulator.world import ChainWorld
from tests.chain.test_costs import EXACT, engines, steady
from tests.portions import one_in
from tests.testing.conformance.broken_engines import BROKEN
from tests.testing.conformance.tendermint import COUNTING_HEADS, FORKING, tendermint_spec
from tests.testing.template.simplex import FINALIZE_AFTER_NULLIFY, simplex_spec

FOREIGN = {"simplex": simplex_spec, "tendermint": tendermint_spec}


def leader_of(world: ChainWorld) -> int:
    return world.nodes[0].machine.ordering.status().leader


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
        assert world.checks.blocks[4].header.next_validators.quorum.powers == (2,) * size


@engines
@pytest.mark.full
def test_a_validator_that_was_away_for_many_windows_votes_again(engine):
    world = steady(engine)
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
    world = steady(engine)
    attacker = world.corrupt(leader_of(world), BEHAVIOURS[name])
    world.expect_blocks(12)
    if name in ("equivocates", "floods"):
        assert attacker.key in [each.validator for block in world.checks.blocks.values() for each in block.evidence]


@engines
def test_a_cheating_leader_gets_no_height(engine):
    world = steady(engine)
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
    world = steady("raft")
    leader = leader_of(world)
    world.drops = lambda sender, receiver, message: sender == leader and isinstance(message, Proposal)
    world.expect_blocks(8, within_ms=10_000)


@pytest.mark.parametrize("engine", ["pbft", "raft"])
def test_a_leader_that_ignores_other_blocks_does_not_get_their_turns(engine):
    world = steady(engine)
    greedy = leader_of(world)
    world.drops = lambda sender, receiver, message: (
        receiver == greedy
        and isinstance(message, Proposal)
        and world.nodes[greedy].machine.ordering.status().leader == greedy
    )
    world.expect_blocks(20)
    assert [block.proposer for block in world.checks.blocks.values()][-20:].count(world.keys[greedy]) <= 8


@pytest.mark.full
def test_a_raft_leader_on_slow_links_is_not_deposed():
    profile = replace(EXACT, link_us=(600_000, 0))
    world = ChainWorld((1, 1, 1, 1), "raft", profile, engine_options={"election_timeout_ms": 3_000})
    world.set_busy(is_busy=True)
    world.start()
    world.expect_blocks(8, within_ms=60_000)


def test_a_validator_with_a_slow_application_is_in_the_certificates():
    world = steady("pbft", empty_blocks=True, block_interval_ms=400)
    world.nodes[2]._delay_us = lambda what, delay: 80_000 * (what == "apply")
    world.expect_blocks(6)
    assert [len(block.parent_certificate.votes) for block in world.checks.blocks.values()][-5:] == [4] * 5


@engines
def test_a_diverging_validator_stops_and_the_others_continue(engine):
    world = steady(engine)
    node = world.nodes[leader_of(world)]
    node.ledger.diverges_at, node.may_halt = world.checks.height + 2, True
    world.expect("the divergence", lambda: node.error is not None)
    world.expect_blocks(3)
    assert f"app hash after height {node.ledger.diverges_at} " in str(node.error)


@pytest.mark.full
@pytest.mark.parametrize("name", FOREIGN)
def test_a_foreign_engine_runs_a_chain_and_is_swapped_out_and_in(name):
    world = steady(name, (3, 4, 4, 4), specs=[FOREIGN[name]()])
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
@pytest.mark.parametrize("seed", one_in(10, range(40)))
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
            votes[sender] = message.block_hash
        is_greeting = isinstance(message, Status) and world.now_ms < 300  # without these, nobody would propose
        return sides[sender] != sides[receiver] and not is_greeting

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
    world.expect("the minority has caught up", lambda: world.nodes[1].height > 0)
    assert minority != majority == world.checks.blocks[1].hash


def test_when_the_engine_forks_and_no_side_has_enough_power_the_chain_halts():
    world, (one, other) = forked("aabcb")
    world.nodes[3].crash()
    world.run(3_000)
    assert one != other
    assert world.checks.height == 0
    assert status_of(world.nodes[1].machine).waiting_for == "votes for block 1"


CANNOT_START = ("calm", "declared", "options", "surplus")

BROKEN_ENGINES: dict[str, Callable[[], EngineSpec]] = {
    "simplex finalizes after nullify": lambda: simplex_spec(FINALIZE_AFTER_NULLIFY),
    "tendermint counts heads": lambda: tendermint_spec(COUNTING_HEADS),
    **{f"tendermint: {name}": partial(tendermint_spec, *edits) for name, edits in FORKING.items()},
    **{name: partial(replace, spec) for name, spec in BROKEN.items() if name not in CANNOT_START},
}


def broken_outcome(name: str, seed: int):
    # The adversary observes an engine's traits in a run that a broken engine may fail.
    profile = profile_of("all", seed)
    profile = replace(profile, byzantine=1, adversarial=profile.adversarial and name not in BROKEN)
    return ChainSchedule(Choices(seed), profile, BROKEN_ENGINES[name](), 4, is_sound=False).finish()


@pytest.mark.full
@pytest.mark.parametrize("name", one_in(12, BROKEN_ENGINES))
def test_a_broken_engine_neither_forks_the_chain_nor_finalizes_an_invalid_block(name):
    outcomes = [broken_outcome(name, seed) for seed in (0, 1)]
    assert [outcome.violations for outcome in outcomes] == [(), ()]
    assert any(outcome.commits for outcome in outcomes)
