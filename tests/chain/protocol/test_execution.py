"""What an application executes and commits, and when a node stops instead."""

import pytest

from bftkit import ApplicationError, StateDiverged
from bftkit.chain import BlockParameters, EngineChoice, Executed, ValidatorSet
from bftkit.chain.formats.messages import MAX_BLOCKS, Blocks, FetchBlocks, Proposal, Status, Vote
from bftkit.chain.protocol.events import Commit, Execute, Validate
from bftkit.chain.protocol.health.status import status_of
from tests.chain.lone import OTHER, TICK, TIMEOUT, Lone


def steps(lone: Lone) -> list[tuple[type, int]]:
    return [(type(call), call.block.height) for call in lone.of_kind(Execute | Commit)]


# --- Only a certificate for the own result --------------------------------------------------------------------------


def test_execute_and_commit_alternate_although_more_blocks_are_ordered():
    lone = Lone(depth=3)
    blocks = [lone.propose(block) for block in lone.branch(3)]
    lone.decide(*blocks)
    assert steps(lone) == [(Execute, 1)]
    for block in blocks:
        lone.cast(block, 1, 2)
    assert steps(lone) == [(step, height) for height in (1, 2, 3) for step in (Execute, Commit)]


def test_a_final_block_is_committed_although_the_application_would_refuse_it():
    lone = Lone()
    lone.serve(lone.block(b"invalid"))
    assert lone.height == 1 and not lone.called(Validate)


def test_a_faulty_engine_stops_the_node_with_nothing_committed_and_a_restart_repairs_it():
    lone = Lone()
    wrong, right = lone.block(b"", by=1), lone.block(b"", by=2)
    assert lone.accepts(wrong)
    lone.serve(right)
    assert isinstance(lone.error, StateDiverged) and "the engine has ordered another block" in str(lone.error)
    assert steps(lone) == [(Execute, 1)]
    lone.restart()
    assert (lone.called(Commit), lone.error, len(lone.sent(Vote))) == ([right], None, 1)


def test_an_engine_whose_log_contradicts_a_final_block_is_switched_off():
    lone = Lone(depth=2)
    rival, child = lone.branch(2, b"rival")
    lone.decide(rival, lone.propose(child))
    lone.grow()
    assert "contradicts the final block 1" in str(lone.machine.epochs.error)
    lone.grow()
    assert lone.height == 2 and child not in lone.called(Execute)


DIFFERENCES: dict[str, dict] = {
    f"of block 1 is {OTHER.hex()}, but this application has": {"app_hash": OTHER},
    "in next_validators": {"next_validators": ValidatorSet.of({OTHER: 1})},
    "in next_engine": {"next_engine": EngineChoice("trusting")},
    "in next_parameters": {"next_parameters": BlockParameters(5, None, 1 << 20)},
    "in state_hash": {"state_hash": OTHER},
}


@pytest.mark.parametrize("problem", DIFFERENCES, ids=[next(iter(each)) for each in DIFFERENCES.values()])
@pytest.mark.parametrize("is_ordered", [True, False], ids=["ordered", "fetched"])
def test_another_result_stops_the_node_before_it_commits(is_ordered, problem):
    lone = Lone()
    block = lone.block()
    assert not is_ordered or lone.accepts(block)
    lone.serve(block, lone.certificate(lone.result(block, **DIFFERENCES[problem])))
    assert isinstance(lone.error, StateDiverged) and problem in str(lone.error)
    assert steps(lone) == [(Execute, 1)]


@pytest.mark.parametrize("value", [None, Executed(2)])
def test_execute_must_return_the_result_for_its_block(value):
    lone = Lone()
    lone.ledger.execute = lambda block: value
    assert not lone.accepts(lone.block())
    assert "execute must return Executed(1, ...)" in str(lone.error)


def test_a_result_that_names_an_unusable_engine_is_not_signed():
    lone = Lone()
    lone.changes[1] = None, ("missing", {})
    assert not lone.accepts(lone.block())
    assert isinstance(lone.error, ApplicationError) and "the result for height 1 is unusable" in str(lone.error)


# --- Changes --------------------------------------------------------------------------------------------------------

CHANGES = {
    "validators": lambda lone: lone.changes.update({1: (dict.fromkeys(lone.keys[:4], 2), None)}),
    "engine": lambda lone: lone.changes.update({1: (None, ("trusting", {}))}),
    "parameters": lambda lone: lone.parameters.update({1: BlockParameters(0, None, 99)}),
}


@pytest.mark.parametrize("change", CHANGES)
def test_nothing_is_executed_after_the_last_block_of_an_epoch(change):
    lone = Lone(depth=3)
    CHANGES[change](lone)
    last, accepted, unjudged = lone.branch(3)
    assert lone.allows(last) and lone.allows(accepted)
    lone.decide(last, accepted)
    assert not lone.allows(unjudged)
    lone.cast(last, 1, 2)
    lone.restart()
    lone.decide(lone.propose(accepted))
    lone.wait(TIMEOUT)
    assert (lone.called(Execute), lone.called(Validate)) == ([last], [last, accepted])
    assert (lone.state.epoch, lone.store.live.proposals) == (1, {})


def test_a_result_that_repeats_the_configuration_does_not_end_the_epoch():
    lone = Lone()
    lone.changes[1], lone.parameters[1] = (lone.genesis.validators, ("puppet", {})), lone.genesis.parameters
    lone.grow()
    assert (lone.height, lone.state.epoch) == (1, 0)


def test_new_validators_certify_from_the_next_block_on():
    lone = Lone()
    lone.changes[1] = {lone.keys[4]: 1}, None
    lone.serve(block := lone.block(), lone.certificate(block, (4,)))
    assert lone.state.height == 0
    lone.grow()
    lone.serve(block := lone.block(by=4), lone.certificate(block, (0, 1, 2, 3)))
    assert lone.state.height == 1
    lone.serve(block, lone.certificate(block, (4,)))
    assert (lone.height, lone.machine.ordering, status_of(lone.machine).power) == (2, None, 0)


def test_the_payload_limit_changes_from_the_next_block_on():
    lone = Lone(max_payload_bytes=100)
    lone.parameters = {1: BlockParameters(0, None, 1 << 20), 2: BlockParameters(0, None, 10)}
    first = lone.block(bytes(100))
    assert lone.accepts(first)
    early = lone.propose(lone.block(bytes(1 << 20), parent=first, last=lone.certificate(first), epoch=1))
    lone.decide(early)
    assert lone.has_voted_for(early)
    lone.cast(early, 1, 2)
    assert not lone.allows(lone.block(bytes(11))) and lone.allows(lone.block(bytes(10)))
    assert status_of(lone.machine).parameters == lone.parameters[2]


def test_the_intervals_change_from_the_next_block_on():
    lone = Lone(leader=0)
    lone.parameters[1] = BlockParameters(TICK, 3 * TICK, 1 << 20)
    lone.grow()
    assert not lone.allows(lone.block(time_ms=lone.state.time_ms + TICK - 1))
    lone.wait(3 * TICK - 50)
    assert not lone.sent(Proposal)
    lone.wait(50)
    assert [each.block.payload for each in lone.sent(Proposal)] == [b""]


# --- Restarts and catch-up ------------------------------------------------------------------------------------------


def test_the_blocks_after_the_tip_are_executed_again_with_the_state_that_each_had():
    lone = Lone()
    lone.changes[2], lone.parameters[4] = (dict.fromkeys(lone.keys[:4], 2), None), BlockParameters(5, None, 1 << 20)
    lone.grow(5)
    del lone.ledger.results[2:]
    lone.restart()
    assert ([result.height for result in lone.ledger.results], lone.error) == ([0, 1, 2, 3, 4, 5], None)


def test_a_change_in_an_executed_block_survives_a_crash():
    lone = Lone()
    lone.changes[1] = dict.fromkeys(lone.keys[:4], 2), None
    block = lone.block()
    assert lone.accepts(block)
    lone.restart()
    lone.cast(block, 1, 2)
    assert (lone.height, lone.state.validators.powers) == (1, lone.changes[1][0])


def test_an_application_ahead_of_the_block_store_is_refused():
    lone = Lone()
    lone.ledger.results.append(Executed(1))
    with pytest.raises(ApplicationError, match="is at height 1, but the validator's data ends at height 0"):
        lone.restart()


def test_an_application_behind_the_pruned_blocks_is_refused():
    lone = Lone()
    lone.ledger.retained = 1
    lone.grow(4)
    del lone.ledger.results[1:]
    with pytest.raises(ApplicationError, match="tip returned height 0, but the first block of this node is 2"):
        lone.restart()


def test_blocks_do_not_pile_up_in_memory_for_a_slow_application():
    lone = Lone()
    source = Lone(signatures=lone.signatures)
    source.grow(3 * MAX_BLOCKS)
    lone.slow = Execute
    for first in (1, MAX_BLOCKS + 1, 2 * MAX_BLOCKS + 1):
        lone.hear(1, Status(1_000))
        lone.hear(1, Blocks(source.store.read(first)))
    assert lone.state.height == MAX_BLOCKS
    assert lone.sent(FetchBlocks) == [FetchBlocks(1), FetchBlocks(MAX_BLOCKS + 1)]
    assert len(lone.machine.catch_up.waiting) == MAX_BLOCKS, "one run waits for the application"
