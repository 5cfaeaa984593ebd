"""The store in SQLite: what lasts, and what happens if the disk fails."""

import msgspec
import pytest

from bftkit.app.execution.state_machine import DurableStateMachine
from bftkit.batteries.sqlite_kv import SqliteKeyValue


@pytest.fixture
def store(tmp_path):
    """A store with one commit."""
    store = SqliteKeyValue.in_dir(tmp_path)
    assert isinstance(store, DurableStateMachine)
    assert store.last_commit() == {}
    assert [store.apply(b"a 5"), store.apply(b"a -7"), store.apply(b"b 1")] == [b"5", b"-2", b"1"]
    store.commit(1, {"one": b"x", "two": b"y"})
    yield store
    store.database.close()


def test_a_restart_returns_to_the_last_commit(store, tmp_path):
    store.apply(b"b 1")
    store.commit(2, {"one": None, "two": b"z"})
    state = store.snapshot()
    store.apply(b"b 1")
    store.database.close()
    again = SqliteKeyValue.in_dir(tmp_path)
    assert again.last_commit() == {"two": b"z"}
    assert again.snapshot() == state
    assert [again.query(key) for key in (b"a", b"b", b"c")] == [b"-2", b"2", b"0"]
    again.database.close()


def test_a_snapshot_replaces_the_state(store):
    other = SqliteKeyValue()
    other.apply(b"old 1")
    other.restore(store.snapshot())
    assert other.snapshot() == store.snapshot()
    for damaged in (b"", b'[["a"]]', b'[["a", "b"]]'):
        with pytest.raises(msgspec.DecodeError):
            other.restore(damaged)
    assert other.snapshot() == store.snapshot()
    other.database.close()


@pytest.mark.parametrize("command", [b"", b"a", b"a b", b"a 1 2", b"\xff 1", b"a 9223372036854775807", b"a 1e5"])
def test_a_wrong_command_raises_the_same_everywhere_and_changes_nothing(store, command):
    store.apply(b"a 3")
    before = store.snapshot()
    with pytest.raises((ValueError, OverflowError)):
        store.apply(command)
    assert store.snapshot() == before


@pytest.mark.parametrize(
    "fail",
    [
        lambda store: store.apply(b"k" * 1_000_000 + b" 1"),
        lambda store: store.restore(b'[["%s", 1]]' % (b"k" * 1_000_000)),
        lambda store: store.commit(2, {"one": bytes(1_000_000)}),
    ],
    ids=["apply", "restore", "commit"],
)
def test_a_full_disk_leaves_the_last_commit(store, tmp_path, fail):
    """SQLite then rolls the transaction back, and would commit every later change at once."""
    store.apply(b"a 5")
    store.database.execute("PRAGMA max_page_count = 20")
    with pytest.raises(OSError, match="full") as raised:
        fail(store)
    assert raised.value.errno, "an error without a number would be the result of a command"
    with pytest.raises(OSError, match="closed"):
        store.commit(2, {"one": b"later"})
    again = SqliteKeyValue.in_dir(tmp_path)
    assert again.last_commit() == {"one": b"x", "two": b"y"}
    assert again.query(b"a") == b"-2"
    again.database.close()
