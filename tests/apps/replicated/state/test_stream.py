"""A stream restores the same state, and no other bytes give its roots."""

from random import Random

import pytest

from bftkit.apps.replicated.state.stream import load
from bftkit.chain import MemoryDatabase
from bftkit.errors import StateDamaged
from tests.apps.replicated.state.states import content_of, flipped, rows_with, sample, stored, view_of


def state_of(content):
    rows = rows_with(content)
    rows.put_library({b"height": b"1"} if content else {})
    return rows.flush().roots, b"".join(rows.stream())


@pytest.mark.parametrize("count", [0, 1, 600])
def test_a_loaded_stream_is_the_same_state(count, monkeypatch):
    monkeypatch.setattr("bftkit.apps.replicated.state.stream.LOADED_BYTES", 10_000)
    content, database = sample(count, has_pieces=count > 100), MemoryDatabase()
    roots, stream = state_of(content)
    _, trees = load(database, (memoryview(stream)[at : at + 777] for at in range(0, len(stream), 777)))
    rows = view_of(database, trees)
    assert (trees.roots, content_of(rows), b"".join(rows.stream())) == (roots, content, stream)


def test_a_wrong_stream_is_not_loaded_as_the_same_state():
    roots, stream = state_of(sample(60, 50))
    places = [*range(100), *Random(0).sample(range(len(stream)), 200)]
    for wrong in (b"", stream[:-1], stream + b"\x00", *(flipped(stream, at, at % 8) for at in places)):
        try:
            _, trees = load(MemoryDatabase(), [wrong])
        except StateDamaged:
            continue
        assert trees.roots != roots


def test_a_damaged_row_is_not_streamed():
    database, rows, _ = stored({b"a": bytes(100)})
    number = max(database.blobs)
    database.blobs[number] = flipped(database.blobs[number], len(database.blobs[number]) - 50)
    with pytest.raises(StateDamaged):
        list(rows.stream())
