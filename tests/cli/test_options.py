"""Output and encodings that the verbs share."""

from collections import Counter

import pytest
from hypothesis import given, strategies as st
from rich.cells import cell_len

from bftkit.apps.replicated import encode_call
from bftkit.apps.replicated.batteries.store import Store
from bftkit.apps.replicated.model.machine import TypedMachine
from bftkit.cli.options import encode_lines, printable, table, to_command, wrapped
from bftkit.errors import ConfigurationError, Rejected


def test_hostile_text_cannot_begin_a_line_or_control_the_terminal():
    assert printable("é\nOK\r\u2028\x1b[2J\x9b") == r"é\nOK\r\u2028\x1b[2J\x9b"


def test_a_query_is_not_a_command():
    with pytest.raises(Rejected, match="get is a query"):
        to_command(TypedMachine(Store()), ["get", "a"])


def test_a_table_fits_80_columns_and_keeps_words_whole():
    long = "one feature is switched off at a time, and measured between two runs of the unchanged cluster"
    shown = table(("name", "tx/s", "what"), [("[bold]", "12", long), ("pbft", "1,234", "-")])
    assert shown.splitlines()[:2] == [
        "name     tx/s  what",
        "[bold]     12  one feature is switched off at a time, and measured between two",
    ]
    assert shown.splitlines()[-1] == "pbft    1,234  -"
    assert set(long.split()) <= set(shown.split())


def test_a_table_that_cannot_be_narrower_loses_nothing():
    numbers = [f"{10**place:,}" for place in range(12)]
    parts = [part.splitlines() for part in table(["id", *"abcdefghijkl"], [["n0", *numbers]]).split("\n\n")]
    assert [row.split()[0] for _, row in parts] == ["n0", "n0"]
    assert [cell for _, row in parts for cell in row.split()[1:]] == numbers
    assert [name for head, _ in parts for name in head.split()[1:]] == list("abcdefghijkl")


WORDS = st.text("abc019,漢", min_size=1, max_size=24)


@pytest.mark.full
@given(st.lists(st.tuples(WORDS, st.lists(WORDS, max_size=5).map(" ".join)), min_size=1, max_size=12))
def test_no_table_is_wider_than_80_columns_or_loses_a_character(columns):
    names, cells = zip(*columns, strict=True)
    shown = table(names, [cells])
    assert max(map(cell_len, shown.splitlines())) <= 80
    assert Counter("".join(names + cells).replace(" ", "")) <= Counter(shown)


def test_a_word_wider_than_the_table_goes_on_in_the_next_line():
    shown = table(("id", "digest"), [("n0", "0123456789" * 10)])
    assert "".join(shown.split()[3:]) == "0123456789" * 10


def test_lines_are_wrapped_between_words():
    path = "/" + "long-name" * 10
    assert wrapped([f"{'word ' * 17}{path}", "short"]) == [("word " * 16).strip(), "  word", f"  {path}", "short"]


def test_numbers_take_the_place_of_n_in_all_lines():
    def delete(key: str) -> bytes:
        return encode_call(Store.delete, key)

    store = TypedMachine(Store())
    lines = [("", "delete a{n}"), ("", "delete 'b  c'")]
    assert encode_lines(store, lines, 2) == [delete("a0"), delete("b  c"), delete("a1"), delete("b  c")]
    assert encode_lines(store, [("", "delete a")], 2) == [delete("a")]
    with pytest.raises(ConfigurationError, match="line 7: missing or unknown method"):
        encode_lines(store, [("line 7", "fly")], 1)
