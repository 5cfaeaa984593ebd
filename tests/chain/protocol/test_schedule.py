"""Swaps that the genesis schedules by height or by time."""

from dataclasses import replace

import pytest

from bftkit import ConfigurationError, EngineError, SigningKey
from bftkit.chain import Genesis, ScheduledSwap, check_genesis, read_genesis, write_genesis
from bftkit.testing.simulator.clock import BEGINNING_MS
from bftkit.testing.simulator.world import ChainWorld
from tests.chain.lone import WALL, Lone
from tests.chain.worlds import EXACT, engines

PLAIN = Genesis("scheduled", {SigningKey(bytes([number]) * 32).public_key: 1 for number in range(4)})


def engines_after_each(lone: Lone, blocks: int) -> list[str]:
    names = []
    for _ in range(blocks):
        lone.grow()
        names.append(lone.state.engine.name)
    return names


def test_a_scheduled_swap_does_not_undo_a_later_one():
    lone = Lone(swaps=[ScheduledSwap("trusting", height=2)])
    lone.changes[4] = None, ("puppet", {})
    assert engines_after_each(lone, 3) == ["puppet", "trusting", "trusting"]
    lone.restart()
    assert engines_after_each(lone, 3) == ["puppet"] * 3


def test_the_application_overrules_the_schedule():
    lone = Lone(swaps=[ScheduledSwap("trusting", height=1)])
    lone.changes[1] = None, ("pbft", {})
    assert engines_after_each(lone, 2) == ["pbft"] * 2


def test_the_schedule_overrules_the_requests():
    lone = Lone(swaps=[ScheduledSwap("pbft", height=1)])
    lone.grow(requests=lone.requests())
    assert lone.state.engine.name == "pbft"


def test_of_several_swaps_that_one_block_reaches_the_last_wins():
    swaps = [ScheduledSwap("pbft", time_ms=1), ScheduledSwap("raft", height=1), ScheduledSwap("trusting", time_ms=2)]
    assert engines_after_each(Lone(swaps=swaps), 2) == ["trusting"] * 2


@engines
@pytest.mark.parametrize("depth", [1, 4])
def test_a_busy_chain_swaps_at_each_height_also_to_a_majority(engine, depth):
    swaps = [ScheduledSwap("raft", height=5), ScheduledSwap("hotstuff", height=6)]
    world = ChainWorld((1, 1, 1, 1), engine, EXACT, depth=depth, swaps=swaps, majority_engines=["raft"])
    world.set_busy(is_busy=True)
    world.start()
    world.expect_blocks(12)
    states = [node.machine.state for node in world.correct]
    assert {(state.engine.name, state.swap_height, state.validators.majority) for state in states} == {
        ("hotstuff", 6, False)
    }


@engines
def test_an_idle_chain_makes_one_block_when_a_timed_swap_is_due(engine):
    following = "raft" if engine == "pbft" else "pbft"
    world = ChainWorld((1, 1, 1, 1), engine, EXACT, swaps=[ScheduledSwap(following, time_ms=BEGINNING_MS + 10_000)])
    world.start()
    for duration_ms, expected in ((8_000, (0, engine)), (12_000, (1, following))):
        world.run(duration_ms)
        assert {(node.machine.state.height, node.machine.state.engine.name) for node in world.correct} == {expected}


def test_a_validator_does_not_start_a_chain_whose_scheduled_engine_is_unusable():
    swaps = [ScheduledSwap("paxos", height=9)]
    with pytest.raises(EngineError, match="the swap to paxos at height 9, which the genesis schedules"):
        Lone(swaps=swaps)
    with pytest.raises(ConfigurationError, match="the swap to paxos at height 9"):
        check_genesis(replace(PLAIN, swaps=swaps))


def test_an_engine_that_has_become_unusable_is_reported_and_stops_the_validator_before_it_signs(monkeypatch):
    def uninstalled(name):
        raise EngineError(f"{name} is not installed")

    lone = Lone(swaps=[ScheduledSwap("pbft", time_ms=WALL * 2), ScheduledSwap("pbft", height=2)])
    lone.grow()
    monkeypatch.setattr("tests.chain.lone.spec_of", uninstalled)
    lone.restart()
    assert "unusable-engine" in lone.codes
    lone.decide(block := lone.propose(lone.block()))
    assert "which the genesis schedules, would halt the chain" in str(lone.error)
    assert not lone.has_voted_for(block)


def test_the_hash_and_the_file_cover_the_schedule(tmp_path):
    schedules = [
        [],
        [ScheduledSwap("raft", height=7)],
        [ScheduledSwap("raft", time_ms=7)],
        [ScheduledSwap("pbft", {"retransmit_ms": 300}, height=7), ScheduledSwap("raft", time_ms=7)],
    ]
    geneses = [replace(PLAIN, swaps=swaps) for swaps in schedules]
    assert len({each.hash for each in geneses}) == len(geneses)
    for number, genesis in enumerate(geneses):
        write_genesis(genesis, tmp_path / str(number))
        assert read_genesis(tmp_path / str(number)) == genesis


@pytest.mark.parametrize(
    "swaps",
    [
        [{}],
        [{"height": 9, "time_ms": 900}],
        [{"height": True}],
        [{"height": 4}],
        [{"time_ms": 100}],
        [{"height": 7}, {"height": 7}],
        [{"time_ms": 300}, {"height": 7}, {"time_ms": 200}],
        [{"height": 5 + number} for number in range(65)],
    ],
)
def test_a_schedule_that_cannot_be_kept_is_refused(swaps):
    with pytest.raises(ConfigurationError):
        replace(PLAIN, initial_height=5, time_ms=100, swaps=[ScheduledSwap("raft", **each) for each in swaps])
