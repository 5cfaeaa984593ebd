"""What happened in a run, event by event."""

import msgspec
import pytest

from bftkit.testing.faults.profile import profile_of
from bftkit.testing.faults.random_choices import Choices
from bftkit.testing.simulator.journal import LONGEST_TEXT, Journal, JournalEntry
from bftkit.testing.simulator.schedule import ChainSchedule


class Vote(msgspec.Struct):
    """A message with something of everything."""

    view: int
    digest: bytes
    parts: tuple[object, ...] = ()
    signature: bytes = b"secret"


@pytest.mark.parametrize(
    ("kind", "what", "name", "text"),
    [
        ("s", 12, "starts", "12"),
        ("c", "torn", "crashes", "torn"),
        ("x", b"\x01\x23" * 16, "executes", "012301230123"),
        ("r", "view", "reports", "view"),
        ("f", "partitions", "fault", "partitions"),
    ],
)
def test_each_line_of_a_trace_has_a_name(kind, what, name, text):
    journal = Journal()
    journal.line(5, kind, 2, 7, what)
    assert journal.entries == [JournalEntry(5, name, 2, what=text, text="7")]


def test_a_message_is_kept_with_its_way_its_type_and_its_fields_in_short():
    journal = Journal()
    journal.message(9, 0, 3, 4, Vote(1, b"\xab" * 32, ([1, b"\xcd" * 32], Vote(2, b""))))
    journal.lost(9, 0, 3, Vote(1, b""))
    fields = "Vote(view=1, digest=abababab, parts=[[1, cdcdcdcd], Vote(view=2, digest=, parts=[])])"
    assert journal.entries == [
        JournalEntry(9, "message", 0, 3, 4, "Vote", fields),
        JournalEntry(9, "lost", 0, 3, 9, "Vote", "Vote(view=1, digest=, parts=[])"),
    ]


def test_a_long_message_is_cut():
    journal = Journal()
    journal.message(1, 0, 1, 0, Vote(1, b"", tuple(range(1_000))))
    assert len(journal.entries[0].text) == LONGEST_TEXT


def test_a_frame_is_opened_where_somebody_knows_how():
    journal = Journal()
    journal.message(1, 0, 1, 0, b"frame")
    journal.peek = lambda frame: Vote(len(frame), b"")
    journal.message(1, 0, 1, 0, b"frame")
    assert [(entry.what, entry.text) for entry in journal.entries] == [
        ("bytes", "5 bytes"),
        ("Vote", "Vote(view=5, digest=, parts=[])"),
    ]


def test_each_line_of_the_file_is_one_event(tmp_path):
    journal = Journal()
    journal.line(1, "c", 0, 0, "torn")
    journal.message(2, 0, 1, 1, Vote(1, b""))
    journal.write(tmp_path / "trace.jsonl")
    lines = (tmp_path / "trace.jsonl").read_bytes().splitlines()
    assert [msgspec.json.decode(line, type=JournalEntry) for line in lines] == journal.entries
    assert msgspec.json.decode(lines[0]) == {"at_us": 1, "kind": "crashes", "who": 0, "what": "torn", "text": "0"}


def test_keeping_a_journal_changes_nothing():
    journal, profile = Journal(), profile_of("all", 5)
    watched = ChainSchedule(Choices(5), profile, "raft", 1, journal=journal).finish()
    assert watched == ChainSchedule(Choices(5), profile, "raft", 1).finish()
    assert [entry.at_us for entry in journal.entries] == sorted(entry.at_us for entry in journal.entries)
