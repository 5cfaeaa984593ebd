"""The linearizability checker: what it must refuse, and what it must not."""

import itertools
import random

import pytest
from hypothesis import given, settings, strategies as st

from bftkit.testing.linearizability import (
    REGISTER,
    Model,
    Operation,
    check_history,
)

GET = ("get",)


def put(value):
    return ("put", value)


def cas(expected, value):
    return ("cas", expected, value)


def add(number):
    return ("add", number)


DELETE = ("delete",)


def _count(state, command):
    return (total := state + sum(command[1:])), total


COUNTER = Model(0, _count, lambda command, output: command == GET)


def history(*rows, key=None) -> list[Operation]:
    """Operations as rows of (client, called, returned, input, output)."""
    return [
        Operation(client, called, returned, given_input, output, key)
        for client, called, returned, given_input, output in rows
    ]


BAD_REGISTERS: dict[str, list[tuple]] = {
    "a read of nothing after a write": [(0, 0, 1, put(1), None), (1, 2, 3, GET, None)],
    "a read of something never written": [(0, 0, 1, put(1), None), (1, 2, 3, GET, 2)],
    "a read from the future": [(1, 0, 1, GET, 1), (0, 2, 3, put(1), None)],
    "a stale read": [(0, 0, 1, put(1), None), (0, 2, 3, put(2), None), (1, 4, 5, GET, 1)],
    "a stale read by the writer": [(0, 0, 1, put(1), None), (0, 2, 3, put(2), None), (0, 4, 5, GET, 1)],
    "reads that go back": [(0, 0, 9, put(1), None), (1, 1, 2, GET, 1), (1, 3, 4, GET, None)],
    "reads that go back across clients": [(0, 0, 9, put(1), None), (1, 1, 2, GET, 1), (2, 3, 4, GET, None)],
    "reads that see two writes in two orders": [
        (0, 0, 9, put(1), None),
        (1, 0, 9, put(2), None),
        (2, 10, 11, GET, 1),
        (3, 12, 13, GET, 2),
    ],
    "overlapping reads that see two writes in two orders": [
        (0, 0, 1, put(1), None),
        (1, 0, 1, put(2), None),
        (2, 2, 3, GET, 1),
        (2, 4, 5, GET, 2),
        (3, 2, 3, GET, 2),
    ],
    "a write that came undone": [(0, 0, 1, put(1), None), (1, 2, 3, GET, 1), (1, 4, 5, GET, None)],
    "a deleted value that is back": [
        (0, 0, 1, put(1), None),
        (0, 2, 3, DELETE, True),
        (1, 4, 5, GET, 1),
    ],
    "a delete of nothing that found something": [(0, 0, 1, DELETE, True)],
    "a delete of something that found nothing": [(0, 0, 1, put(1), None), (1, 2, 3, DELETE, False)],
    "two deletes of one value": [
        (0, 0, 1, put(1), None),
        (1, 2, 5, DELETE, True),
        (2, 3, 6, DELETE, True),
    ],
    "a cas on a value that was gone": [
        (0, 0, 1, put(1), None),
        (0, 2, 3, put(2), None),
        (1, 4, 5, cas(1, 3), True),
    ],
    "a cas on a value that never was": [(0, 0, 1, cas(7, 8), True)],
    "a cas that should have succeeded": [(0, 0, 1, put(1), None), (1, 2, 3, cas(1, 2), False)],
    "two cas from one value": [
        (0, 0, 1, put(1), None),
        (1, 2, 5, cas(1, 2), True),
        (2, 3, 6, cas(1, 3), True),
    ],
    "a failed cas that took effect": [(0, 0, 1, cas(9, 1), False), (1, 2, 3, GET, 1)],
    "a cas that succeeded and left no trace": [
        (0, 0, 1, put(1), None),
        (0, 2, 3, cas(1, 2), True),
        (1, 4, 5, GET, 1),
    ],
    "a chain of cas with a broken link": [
        (0, 0, 1, cas(None, 1), True),
        (0, 2, 3, cas(1, 2), True),
        (1, 4, 5, cas(1, 3), True),
    ],
    "an unknown write that is seen, and then is not": [
        (0, 0, None, put(1), None),
        (1, 2, 3, GET, 1),
        (1, 4, 5, GET, None),
    ],
    "an unknown write that is seen twice": [
        (0, 0, None, put(1), None),
        (1, 2, 3, GET, 1),
        (1, 4, 5, put(2), None),
        (1, 6, 7, GET, 1),
    ],
    "an unknown write that is seen before its call": [(1, 0, 1, GET, 1), (0, 2, None, put(1), None)],
    "a lost write among many": [
        *[(client, client, 20 + client, put(client), None) for client in range(5)],
        (9, 30, 31, GET, None),
    ],
    "a write that is lost between two reads of it": [
        (0, 0, 1, put(1), None),
        (1, 2, 3, GET, 1),
        (2, 4, 5, DELETE, False),
        (1, 6, 7, GET, 1),
    ],
    "an operation that returned before its call": [(0, 5, 4, put(1), None)],
    "a read between two writes of one client that saw neither": [
        (0, 0, 1, put(1), None),
        (1, 2, 3, GET, None),
        (0, 4, 5, put(2), None),
    ],
    "a write of one client that overtook its own later one": [
        (0, 0, 1, put(1), None),
        (0, 2, 3, put(2), None),
        (1, 4, 5, GET, 2),
        (1, 6, 7, GET, 1),
    ],
}

BAD_COUNTERS: dict[str, list[tuple]] = {
    "an addition that was lost": [(0, 0, 1, add(1), 1), (0, 2, 3, add(1), 1)],
    "an addition that was done twice": [(0, 0, 1, add(1), 1), (0, 2, 3, GET, 2)],
    "two additions with one sum": [(0, 0, 5, add(1), 1), (1, 0, 5, add(1), 1)],
    "sums that leave a gap": [(0, 0, 1, add(1), 1), (1, 2, 3, add(1), 3)],
    "a sum below an earlier one": [(0, 0, 1, add(5), 5), (1, 2, 3, GET, 4)],
    "an unknown addition that counts twice": [(0, 0, None, add(1), None), (1, 2, 3, GET, 2)],
    "an unknown addition that comes and goes": [
        (0, 0, None, add(1), None),
        (1, 2, 3, GET, 1),
        (1, 4, 5, GET, 0),
    ],
    "a sum that needs a later addition": [(0, 0, 1, GET, 1), (1, 2, 3, add(1), 1)],
}

GOOD_REGISTERS: dict[str, list[tuple]] = {
    "nothing": [],
    "a write and a read": [(0, 0, 1, put(1), None), (1, 2, 3, GET, 1)],
    "a read that overlaps a write may see it": [(0, 0, 9, put(1), None), (1, 1, 2, GET, 1)],
    "a read that overlaps a write may miss it": [(0, 0, 9, put(1), None), (1, 1, 2, GET, None)],
    "reads of overlapping writes in one order": [
        (0, 0, 9, put(1), None),
        (1, 0, 9, put(2), None),
        (2, 1, 2, GET, 1),
        (3, 3, 4, GET, 2),
    ],
    "an unknown write that never happened": [(0, 0, None, put(1), None), (1, 2, 3, GET, None)],
    "an unknown write that happened late": [
        (0, 0, None, put(1), None),
        (1, 2, 3, GET, None),
        (1, 4, 5, GET, 1),
    ],
    "a cas that won against another": [
        (0, 0, 9, cas(None, 1), True),
        (1, 0, 9, cas(None, 2), False),
        (2, 10, 11, GET, 1),
    ],
    "touching times overlap": [(0, 0, 5, put(1), None), (1, 5, 6, GET, None)],
}


@pytest.mark.parametrize("name", BAD_REGISTERS)
def test_a_bad_history_of_a_register_is_refused(name):
    verdict = check_history(history(*BAD_REGISTERS[name]), REGISTER)
    assert verdict.linearizable is False
    assert verdict.stuck


@pytest.mark.parametrize("name", BAD_COUNTERS)
def test_a_bad_history_of_a_counter_is_refused(name):
    assert check_history(history(*BAD_COUNTERS[name]), COUNTER).linearizable is False


def test_the_bad_histories_cover_many_kinds():
    assert len(BAD_REGISTERS) + len(BAD_COUNTERS) >= 30


@pytest.mark.parametrize("name", GOOD_REGISTERS)
def test_a_good_history_is_accepted(name):
    assert check_history(history(*GOOD_REGISTERS[name]), REGISTER).ok


def test_a_failed_check_returns_the_longest_valid_order():
    verdict = check_history(history(*BAD_REGISTERS["a stale read"]), REGISTER)
    assert [one.input for one in verdict.prefix] == [put(1), put(2)]
    assert [one.input for one in verdict.stuck] == [GET]


def test_each_key_is_an_object_of_its_own():
    one = history((0, 0, 1, put(1), None), (0, 2, 3, GET, 1), key="a")
    other = history((1, 0, 1, GET, None), (1, 2, 3, GET, 1), key="b")
    verdict = check_history([*one, *other], REGISTER)
    assert verdict.linearizable is False
    assert verdict.key == "b"
    assert check_history(one, REGISTER).ok


def test_an_abandoned_search_does_not_count_as_success():
    rows = [(client, 0, None, add(1 << client), None) for client in range(24)]
    verdict = check_history(history(*rows, (99, 1, 2, GET, -1)), COUNTER, max_states=1_000)
    assert verdict.linearizable is None
    assert not verdict.ok


def test_the_register_refuses_what_it_does_not_know():
    with pytest.raises(ValueError, match=r"unknown .* command"):
        REGISTER.step(None, ("launch",))


def inputs():
    values = st.integers(0, 2)
    return st.one_of(
        st.just(GET), st.just(DELETE), values.map(put), st.tuples(st.none() | values, values).map(lambda two: cas(*two))
    )


@given(st.none() | st.integers(0, 2), inputs())
def test_what_a_register_calls_a_read_changes_nothing(state, given_input):
    after, output = REGISTER.step(state, given_input)
    assert after == state or not REGISTER.reads(given_input, output)


# --- Clever against naive ---------------------------------------------------------------------------------------------


def naive(operations: list[Operation], model: Model) -> bool:
    """Try every order of every choice of the unknown operations."""
    sure = [one for one in operations if one.returned is not None]
    unsure = [one for one in operations if one.returned is None]
    for count in range(len(unsure) + 1):
        for chosen in itertools.combinations(unsure, count):
            for order in itertools.permutations([*sure, *chosen]):
                if _fits(order, model):
                    return True
    return False


def _fits(order, model) -> bool:
    state = model.initial
    for place, one in enumerate(order):
        if any(later.returned is not None and later.returned < one.called for later in order[place + 1 :]):
            return False
        state, output = model.step(state, one.input)
        if one.returned is not None and output != one.output:
            return False
    return True


@st.composite
def small_histories(draw):
    operations = []
    for client in range(draw(st.integers(1, 5))):
        called = draw(st.integers(0, 6))
        given_input = draw(inputs())
        returned = draw(st.none() | st.integers(called, 8))
        output = draw(st.sampled_from([None, 0, 1, 2, True, False])) if returned is not None else None
        operations.append(Operation(client, called, returned, given_input, output))
    return operations


@pytest.mark.slow
@settings(max_examples=400)
@given(small_histories())
def test_the_search_agrees_with_trying_everything(operations):
    assert check_history(operations, REGISTER).ok == naive(operations, REGISTER)


@st.composite
def real_histories(draw):
    """A sequential run, with intervals around the moments at which it happened."""
    state, operations = None, []
    for place, given_input in enumerate(draw(st.lists(inputs(), max_size=25))):
        state, output = REGISTER.step(state, given_input)
        moment = 10 * place
        called = moment - draw(st.integers(0, 40))
        returned = draw(st.none() | st.integers(moment, moment + 40))
        operations.append(Operation(place, called, returned, given_input, output if returned is not None else None))
    return draw(st.permutations(operations))


@given(real_histories())
def test_the_histories_of_a_real_object_are_accepted(operations):
    assert check_history(operations, REGISTER).ok


@pytest.mark.parametrize("seed", range(5))
def test_a_busy_key_is_searched_in_reasonable_work(seed):
    chance = random.Random(seed)
    state, operations, clock = 0, [], 0
    for _ in range(100):
        clock += 10
        number = chance.randrange(5)
        state += number
        returned = None if chance.random() < 0.05 else clock + chance.randrange(60)
        operations.append(Operation(0, clock - chance.randrange(60), returned, add(number), state))
    assert check_history(operations, COUNTER, max_states=50_000).ok


@pytest.mark.slow
@pytest.mark.parametrize("good", [True, False])
def test_calls_without_return_do_not_double_the_search(good):
    lost = [(client, client, None, add(1 + client % 4), None) for client in range(24)]
    effect = [(99, 100 + 2 * step, 101 + 2 * step, add(1), 11 + step) for step in range(40)]
    wrong = (99, 500, 501, GET, 7)
    rows = [*lost, *effect, *([] if good else [wrong])]
    assert check_history(history(*rows), COUNTER, max_states=100_000).linearizable is good


@pytest.mark.parametrize("good", [True, False])
def test_unobserved_writes_without_return_do_not_slow_the_search(good):
    lost = [(client, client, None, put(client), None) for client in range(24)]
    seen = [(99, 100 + 2 * step, 101 + 2 * step, put(100 + step), None) for step in range(40)]
    rows = [*lost, *seen, (99, 500, 501, GET, 139 if good else 138)]
    assert check_history(history(*rows), REGISTER, max_states=10_000).linearizable is good
