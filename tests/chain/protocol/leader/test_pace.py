"""What the timeout learns from the leaders' turns, and what faulty leaders cannot teach it."""

from types import SimpleNamespace

from hypothesis import given, strategies as st

from bftkit.chain.formats.block import EngineChoice
from bftkit.chain.formats.validator_set import ValidatorSet
from bftkit.chain.protocol.leader.block_size import TIMED_BYTES, BlockSize
from bftkit.chain.protocol.leader.pace import Pace, Turn
from bftkit.plugins import load_engine

SETTINGS = SimpleNamespace(timeout_ms=1_000, genesis=SimpleNamespace(depth=1), installed=load_engine)
MIB = 1 << 20
ONE_COPY = SimpleNamespace(fitting_bytes=lambda transfer_ms, state: transfer_ms)
"""A route on which each byte takes a millisecond."""


def key(number: int) -> bytes:
    return bytes([number + 1]) * 32


def state_of(powers) -> SimpleNamespace:
    validators = ValidatorSet(tuple((key(number), power) for number, power in enumerate(powers)))
    return SimpleNamespace(
        validators=validators,
        engine=EngineChoice.of("pbft"),
        parameters=SimpleNamespace(max_payload_bytes=MIB, block_interval_ms=0),
    )


def pace_after(state, turns) -> Pace:
    pace = Pace(SETTINGS)
    for leader, turn in turns:
        pace.add(key(leader), turn, state)
    return pace


times = st.integers(0, 10**7)
any_turn = st.builds(Turn, times, times, times, st.none() | st.floats(0, 100), st.booleans())


@given(st.lists(st.integers(1, 50), min_size=1, max_size=12), st.integers(0, 5_000), st.data())
def test_faulty_leaders_with_any_number_of_keys_cannot_move_the_timeout(faulty_powers, block_ms, data):
    faulty = len(faulty_powers)
    state = state_of([*faulty_powers, sum(faulty_powers), sum(faulty_powers), 1])
    correct = [(leader, Turn(block_ms, block_ms)) for leader in range(faulty, faulty + 3)]
    later = st.lists(st.tuples(st.integers(0, faulty - 1), any_turn) | st.sampled_from(correct))
    assert pace_after(state, correct + data.draw(later)).timeout_ms == max(1_000, 3 * block_ms)


def test_the_timeout_follows_a_change_in_either_direction_after_a_third_of_the_turns():
    state, slow, fast = state_of([1] * 25), Turn(5_000, 5_000), Turn(50, 50)
    for before, after, timeouts in ((fast, slow, [1_000, 15_000]), (slow, fast, [15_000, 1_000])):
        turns = [(leader, before) for leader in range(25)] + [(leader, after) for leader in range(9)]
        assert [pace_after(state, each).timeout_ms for each in (turns[:-1], turns)] == timeouts


def test_the_turns_of_validators_that_have_left_are_forgotten():
    pace = pace_after(state_of([1] * 7), [(leader, Turn(5_000, 5_000)) for leader in (4, 5, 6)])
    pace.add(key(0), Turn(50, 50), state_of([1] * 4))
    assert pace.timeout_ms == 1_000


def test_the_timeout_covers_blocks_of_twice_the_length_and_all_useful_ones_while_they_are_full():
    state = state_of([1] * 4)
    turns = {is_full: Turn(400, 100, 1_000, 0.01, is_full=is_full) for is_full in (False, True)}
    paces = {is_full: pace_after(state, [(0, turn), (1, turn), (2, turn)]) for is_full, turn in turns.items()}
    assert (paces[False].timeout_ms, paces[False].transfer_ms) == (2_100, 600)
    assert (paces[True].timeout_ms, paces[True].transfer_ms) == (15_300, 5_000)


def test_a_leader_offers_half_after_each_timeout_and_all_again_after_a_block():
    state, size = state_of([1] * 4), BlockSize(SETTINGS, Pace(SETTINGS), ONE_COPY)
    wanted = []
    for _ in range(6):
        wanted.append(size.wanted_bytes(state) >> 10)
        size.on_timeout()
    size.on_block()
    assert [*wanted, size.wanted_bytes(state) >> 10] == [1_024, 512, 256, 128, 64, 64, 1_024]


def test_a_leader_grows_out_of_the_rate_that_a_faulty_one_has_shown_but_only_for_its_turn():
    state = state_of([1] * 4)
    size = BlockSize(SETTINGS, pace_after(state, [(3, Turn(900, 0, 0, 1.0))]), ONE_COPY)
    for _ in range(3):
        size.on_own_block(size.wanted_bytes(state), 20)
    assert size.wanted_bytes(state) == MIB
    size.on_turn_ended()
    assert size.wanted_bytes(state) == TIMED_BYTES


def test_a_validator_that_has_left_in_the_middle_of_a_turn_does_not_count_at_the_end_of_a_slow_spell():
    pace = pace_after(state_of([1] * 7), [(leader, Turn(5_000, 5_000)) for leader in (4, 5, 6)])
    pace.forget_above(2_000, state_of([1] * 4))
    assert pace.timeout_ms == 1_000
