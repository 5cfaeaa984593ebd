"""The key-value store: against a dictionary of Python, and from the command line."""

import pytest
from hypothesis import given
from hypothesis import strategies as st

from bftkit import Rejected
from bftkit.batteries.dictionary import Dict
from bftkit.cli.options import to_command, to_query, to_text
from bftkit.typed.machine import TypedMachine

KEYS = st.sampled_from("abc")
VALUES = st.sampled_from(["", "1", "-7", "red"])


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


@given(KEYS, st.none() | VALUES, st.none() | VALUES, VALUES)
def test_a_swap_changes_only_the_expected_value(key, present, expected, value):
    store = Dict(entries={} if present is None else {key: present})
    assert store.swap(key, expected, value) == present
    assert store.get(key) == (value if present == expected else present)


def test_it_speaks_the_words_of_the_command_line():
    store = TypedMachine(Dict())
    assert to_text(store, store.apply(to_command(store, ["put", "colour", "blue"]))) == "null"
    assert to_text(store, store.query(to_query(store, ["get", "colour"]))) == '"blue"'
    assert to_text(store, store.apply(to_command(store, ["swap", "colour", "blue", "red"]))) == '"blue"'
    with pytest.raises(Rejected, match="get is a query: use `bftkit call`"):
        to_command(store, ["get", "colour"])
