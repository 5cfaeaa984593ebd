"""The key-value store: against a dictionary of Python, and from the command line."""

import pytest
from hypothesis import given, strategies as st

from bftkit import Rejected
from bftkit.apps.replicated import Limits, encode_call
from bftkit.apps.replicated.batteries.dictionary import MAX_SCAN, Dict
from bftkit.apps.replicated.execution.blocks import BlockHeader, after_block, milliseconds_of
from bftkit.apps.replicated.model.machine import TypedMachine
from bftkit.apps.replicated.model.timers import TIMERS_PER_BLOCK
from bftkit.cli.options import to_command
from tests.apps.replicated.batteries.timed import Timed, at
from tests.apps.replicated.words import printed

KEYS = st.sampled_from("abc")
VALUES = st.sampled_from(["", "1", "-7", "red"])


@pytest.mark.full
@given(st.lists(st.tuples(KEYS, st.none() | VALUES)))
def test_it_has_the_last_value_of_each_key(changes):
    store, model = Dict(), {}
    for key, value in changes:
        before = model.pop(key, None)
        if value is None:
            assert store.delete(key) == before
        else:
            store.put(key, value)
            model[key] = value
    assert {key: store.get(key) for key in "abc"} == {key: model.get(key) for key in "abc"}
    assert store.size() == len(model)


@pytest.mark.full
@given(KEYS, st.none() | VALUES, st.none() | VALUES, VALUES)
def test_a_swap_changes_only_the_expected_value(key, present, expected, value):
    store = Dict(entries={} if present is None else {key: present})
    assert store.swap(key, expected, value) == present
    assert store.get(key) == (value if present == expected else present)


def test_it_speaks_the_words_of_the_command_line():
    store = TypedMachine(Dict())
    assert printed(store, "put colour blue") == "ok"
    assert printed(store, "get colour") == '"blue"'
    assert printed(store, "swap colour blue red") == '"blue"'
    with pytest.raises(Rejected, match="get is a query, not a command"):
        to_command(store, ["get", "colour"])


@pytest.mark.full
@given(st.dictionaries(st.text("a/\0", max_size=3), VALUES), st.text("a/\0", max_size=2), st.integers(1, 3))
def test_the_pages_of_a_scan_are_the_keys_with_its_prefix(entries, prefix, limit):
    store, found = Dict(entries=entries), []
    while page := store.scan(prefix, limit, found[-1][0] if found else None):
        assert len(page) <= limit
        found += page.items()
    assert found == sorted(item for item in entries.items() if item[0].startswith(prefix))


def test_a_key_leaves_an_idle_state_at_the_end_of_its_time():
    store = Timed(Dict)
    assert store.call(Dict.put_for, "a", "short", 5) == at(5)
    assert store.call(Dict.put_for, "a", "long", 10) == at(10)
    assert store.runner.next_due_ms() == milliseconds_of(at(10))
    store.seconds = 9.999
    store.block()
    assert (store.call(Dict.get, "a"), store.call(Dict.scan)) == ("long", {"a": "long"})
    store.idle_until(10)
    assert (store.call(Dict.get, "a"), store.call(Dict.size), store.runner.next_due_ms()) == (None, 0, None)


def test_a_new_value_outlasts_the_time_of_the_old_one():
    store = Timed(Dict)
    for key in "ab":
        store.call(Dict.put_for, key, "old", 5)
    store.call(Dict.put, "a", "new")
    assert store.call(Dict.swap, "b", "old", "new") == "old"
    assert store.runner.next_due_ms() is None
    store.idle_until(5)
    assert store.call(Dict.scan) == {"a": "new", "b": "new"}


def test_a_timer_spares_a_value_that_a_subclass_has_assigned():
    store = Dict()
    store.entries["a"] = "new"
    store.expire_key("a")
    assert store.get("a") == "new"


def test_a_key_is_missing_at_its_end_although_its_timer_is_late():
    store = Timed(Dict)
    store.block(*(encode_call(Dict.put_for, f"crowd/{number}", "", 1) for number in range(2 * TIMERS_PER_BLOCK)))
    store.call(Dict.put_for, "a", "old", 5)
    store.seconds = 5
    store.block()
    assert "a" in store.application.entries
    assert (store.call(Dict.get, "a"), store.call(Dict.scan)) == (None, {})
    assert store.call(Dict.swap, "a", None, "new") is None
    store.idle_until(5)
    assert store.call(Dict.scan) == {"a": "new"}


@pytest.mark.parametrize("ttl", [0, -1, float("nan"), float("inf"), 1e300])
def test_a_time_to_live_that_makes_no_sense_is_refused(ttl):
    with pytest.raises(Rejected, match="time to live must be positive"):
        Timed(Dict).call(Dict.put_for, "a", "", ttl)


@pytest.mark.parametrize("limit", [-1, MAX_SCAN + 1])
def test_a_scan_is_bounded(limit):
    with pytest.raises(Rejected, match="scan limit must be"):
        Dict().scan("", limit)


@pytest.mark.parametrize(("key", "value"), [("", "x" * 100), ("", "é" * 50), ("x" * 100, "")])
def test_a_scan_stops_once_its_answer_is_too_long(key, value):
    store = Dict(entries={f"{number:02}{key}": value for number in range(50)})
    with after_block(BlockHeader(), Limits(max_answer_bytes=1_100)):
        assert len(store.scan(limit=10)) == 10
        with pytest.raises(Rejected, match="exceeds max_answer_bytes after 10 entries"):
            store.scan()


def test_a_scan_does_not_read_an_unlimited_number_of_expired_keys(monkeypatch):
    monkeypatch.setattr("bftkit.apps.replicated.batteries.dictionary.MAX_EXPIRED", 10)
    store = Timed(Dict)
    store.block(*(encode_call(Dict.put_for, f"crowd/{number}", "", 1) for number in range(3 * TIMERS_PER_BLOCK)))
    store.call(Dict.put, "last", "kept")
    store.seconds = 5
    store.block()
    with pytest.raises(Rejected, match="too many expired keys"):
        store.call(Dict.scan, "", 1)
    store.idle_until(5)
    assert store.call(Dict.scan, "", 1) == {"last": "kept"}
