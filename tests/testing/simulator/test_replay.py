"""The line that replays a schedule works for every kind of schedule."""

import shlex
from enum import Enum

import msgspec
import pytest

from bftkit import testing
from bftkit.plugins import load_engine
from bftkit.testing import Profile, run_schedule
from bftkit.testing.faults.disk_files import CrashMode
from bftkit.testing.simulator.replay import as_python, installed_name, replay_line

NAMES = {name: getattr(testing, name) for name in ("run_schedule", "Profile", "CrashMode")}
STORM = Profile(crashes=2, crash_modes=(CrashMode.KILL, CrashMode.TORN), link_us=(50, 900), transactions=3)


def test_what_a_command_can_say_is_a_command():
    line = run_schedule(3, engine="raft", validators=1, profile="crash", settings=(("heartbeat_ms", "15"),)).replay
    assert line == "bftkit sim replay 3 --engine raft --validators 1 --profile crash --option heartbeat_ms=15"
    assert shlex.split(line)[-1] == "heartbeat_ms=15"
    assert (
        replay_line(1, load_engine("pbft"), 4, "all")
        == "bftkit sim replay 1 --engine pbft --validators 4 --profile all"
    )


@pytest.mark.parametrize(
    "how",
    [
        {"profile": STORM, "engine": "raft", "validators": 1},
        {"profile": STORM, "engine": "raft", "validators": 1, "settings": (("heartbeat_ms", "10"),)},
        {"profile": "network", "engine": msgspec.structs.replace(load_engine("raft"), name="mine"), "validators": 1},
    ],
)
def test_what_is_a_program_s_own_is_a_line_of_python(how):
    outcome = run_schedule(7, **how)
    assert outcome.replay.startswith("run_schedule(7, engine=")
    names = {**NAMES, "mine": how["engine"]}
    again = eval(outcome.replay, names)
    assert again == outcome


class Colour(Enum):
    """Something that has no expression of its own."""

    RED = "red"


class Sample(msgspec.Struct):
    """A Struct with every kind of default."""

    first: int
    names: list[str] = []
    colours: tuple[Colour, ...] = ()
    inner: Profile | None = None


@pytest.mark.parametrize(
    ("value", "text"),
    [
        (Sample(1), "Sample(first=1)"),
        (Sample(1, ["a"], (Colour.RED,)), "Sample(first=1, names=['a'], colours=(Colour.RED,))"),
        (Sample(2, inner=Profile(loss=0.5)), "Sample(first=2, inner=Profile(loss=0.5))"),
        ((1, b"x"), "(1, b'x',)"),
    ],
    ids=["one", "names", "inner", "tuple"],
)
def test_values_are_said_as_short_as_their_defaults_allow(value, text):
    assert as_python(value) == text


def test_an_engine_goes_by_its_name_only_where_it_is_the_installed_one():
    assert installed_name("any-name") == "any-name"
    assert installed_name(load_engine("raft")) == "raft"
    assert installed_name(msgspec.structs.replace(load_engine("raft"), version="other")) is None
    assert installed_name(msgspec.structs.replace(load_engine("raft"), name="not-installed")) is None
