"""Engines for heights to come, as a genesis file names them: what loads, and what is told with its place."""

from datetime import UTC, datetime

import pytest

from bftkit.host.config.loader import load_genesis, render_genesis
from tests.host.config.test_loader import ENGINES, GENESIS, directory, genesis, only_problem

__all__ = ["directory"]

SCHEDULE = """
[[epochs]]
from_height = 100
engine = "{}"
{}
[[epochs]]
from_height = 200
engine = "pbft"
engine_options = {{timeout_ms = 300}}
"""


def test_a_schedule_loads_as_it_stands(directory):
    (directory / "genesis.toml").write_text(GENESIS + SCHEDULE.format("raft", "allow_downgrade = true"))
    first, second = load_genesis(directory / "genesis.toml", ENGINES).epochs
    assert (first.from_height, first.engine, first.engine_options, first.allow_downgrade) == (100, "raft", {}, True)
    assert (second.from_height, second.engine_options) == (200, {"timeout_ms": 300})


@pytest.mark.parametrize(
    ("engine", "more", "key", "word", "severity"),
    [
        ("raft", "", "epochs[0].engine", "tolerates only crashes", "error"),
        ("rafd", "", "epochs[0].engine", "will stop at height 100", "warning"),
        ("pbft", "engine_options = {timeout = 1}", "epochs[0].engine_options.timeout", "unknown key", "error"),
        (
            "pbft",
            "engine_options = {window = 5000}",
            "epochs[0].engine_options.window",
            "invalid engine options",
            "error",
        ),
        ("pbft", "engine_options = 3", "epochs[0].engine_options", "must be a table", "error"),
        ("pbft", "from_hight = 3", "epochs[0].from_hight", "unknown key", "error"),
    ],
)
def test_problems_of_a_schedule_are_reported(directory, engine, more, key, word, severity):
    problem = only_problem(directory, genesis=GENESIS + SCHEDULE.format(engine, more))
    assert (problem.key, problem.severity) == (key, severity)
    assert word in problem.message
    assert problem.line > GENESIS.count("\n")


def test_heights_of_a_schedule_ascend(directory):
    text = GENESIS + SCHEDULE.format("pbft", "").replace("100", "200")
    assert only_problem(directory, genesis=text).message.startswith("200 does not follow 200")
    assert "at least 2" in only_problem(directory, genesis=text.replace("height = 200", "height = 1", 1)).message


@pytest.mark.parametrize(
    ("moment", "key", "word"),
    [
        ("from_time = 2030-01-31T12:00:00Z", None, ""),
        ("from_time = 2030-01-31T12:00:00", "epochs[0].from_time", "time zone is required"),
        ('from_time = "soon"', "epochs[0].from_time", "must be a date and time"),
        ("from_height = 9\nfrom_time = 2030-01-31T12:00:00Z", "epochs[0]", "not from_height and from_time"),
        ("", "epochs[0]", "lacks from_height, from_time or from_slot"),
    ],
)
def test_an_entry_is_for_a_height_or_for_a_time(directory, moment, key, word):
    text = GENESIS + SCHEDULE.format("pbft", "").replace("from_height = 100", moment)
    if key is None:
        (directory / "genesis.toml").write_text(text)
        assert load_genesis(directory / "genesis.toml", ENGINES).epochs[0].from_time == datetime(
            2030, 1, 31, 12, tzinfo=UTC
        )
        return
    problem = only_problem(directory, genesis=text)
    assert problem.key == key
    assert word in problem.message


def test_times_of_a_schedule_ascend(directory):
    text = GENESIS + SCHEDULE.format("pbft", "")
    text = text.replace("from_height = 100", "from_time = 2030-01-31T12:00:00Z")
    text = text.replace("from_height = 200", "from_time = 2030-01-31T12:00:00+02:00")
    assert "does not follow 2030-01-31 12:00:00+00:00" in only_problem(directory, genesis=text).message


SLOTS = """
[slots]
origin = 2030-01-31T12:00:00Z
slots_per_epoch = 32
"""


@pytest.mark.parametrize(
    ("slots", "entry", "key", "word"),
    [
        ("", "from_slot = 64", "epochs[0].from_slot", "set slots.origin"),
        (SLOTS, "from_slot = 65", "epochs[0].from_slot", "the next slot epoch begins at 96"),
        (SLOTS, "from_slot = 3200000000000", "epochs[0].from_slot", "after the year 9999"),
        (SLOTS, "from_slot = 0", "epochs[0].from_slot", "at least 1"),
        (SLOTS, "from_slot = 64\nfrom_height = 9", "epochs[0]", "not from_height and from_slot"),
        (SLOTS.replace("Z", ""), "from_height = 100", "slots.origin", "time zone is required"),
    ],
)
def test_a_slot_in_which_no_engine_can_take_over_is_reported(directory, slots, entry, key, word):
    text = GENESIS + slots + SCHEDULE.format("pbft", "").replace("from_height = 100", entry)
    problem = only_problem(directory, genesis=text)
    assert problem.key == key
    assert word in problem.message


def test_slots_and_times_of_a_schedule_ascend(directory):
    text = GENESIS + SLOTS + SCHEDULE.format("pbft", "").replace("from_height = 100", "from_slot = 64")
    (directory / "genesis.toml").write_text(text)
    assert [entry.from_slot for entry in load_genesis(directory / "genesis.toml", ENGINES).epochs] == [64, None]
    text = text.replace("from_height = 200", "from_time = 2030-01-31T12:12:48Z")
    assert "does not follow 2030-01-31 12:12:48+00:00" in only_problem(directory, genesis=text).message


def test_a_group_too_small_for_a_scheduled_engine_is_warned(directory):
    text = render_genesis(genesis(3, engine="raft")) + SCHEDULE.format("raft", "")
    problem = only_problem(directory, genesis=text)
    assert (problem.key, problem.severity) == ("epochs[1].engine", "warning")
    assert "you need 4" in problem.message
