"""Tags make equal commands different, and the wrapped state machine does not see them."""

from __future__ import annotations

from hypothesis import given, strategies as st

from bftkit.bench.load.tally import Tally
from bftkit.testing.checks.tagged_machine import TAG_BYTES, TaggedMachine, tagged


class Notes:
    """Stores the commands that it executes; it has no optional methods."""

    def __init__(self) -> None:
        self.seen: list[bytes] = []

    def apply(self, command: bytes) -> bytes:
        self.seen.append(command)
        return command.upper()

    def snapshot(self) -> bytes:
        return b"notes"

    def restore(self, data: bytes) -> None:
        self.seen = [data]


class Shelf(Notes):
    """Has the optional methods."""

    application_version = 2

    def apply_batch(self, commands):
        return map(self.apply, commands)


@given(st.binary(max_size=4), st.binary(max_size=4), st.integers(0, 9), st.integers(0, 9))
def test_tags_make_equal_commands_different(one, other, first, second):
    assert (tagged(first, one) == tagged(second, other)) is ((first, one) == (second, other))
    assert len(tagged(first, one)) == TAG_BYTES + len(one)


def test_the_machine_receives_commands_without_tags():
    notes = Notes()
    machine = TaggedMachine(notes)
    assert [machine.apply(tagged(number, b"a")) for number in range(2)] == [b"A", b"A"]
    assert notes.seen == [b"a", b"a"]
    assert machine.snapshot() == b"notes"
    machine.restore(b"old")
    assert notes.seen == [b"old"]


def test_optional_methods_are_those_of_the_machine():
    """Without `state_root` the executor digests the snapshot, so the wrapper must not add one."""
    for optional in ("apply_batch", "application_version", "state_root", "check"):
        assert not hasattr(TaggedMachine(Notes()), optional)
    tally, shelf = Tally(), Shelf()
    assert TaggedMachine(tally).state_root() == tally.state_root()
    machine = TaggedMachine(shelf)
    assert list(machine.apply_batch([tagged(1, b"b"), tagged(2, b"a")])) == [b"B", b"A"]
    assert shelf.seen == [b"b", b"a"]
    assert machine.application_version == 2
