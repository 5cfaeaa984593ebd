"""`status`, `doctor` and `config` tell the truth about a node that has ended, and about its next start."""

import shutil

import pytest

from bftkit.cli.main import run
from bftkit.ops import Home
from bftkit.ops.doctor.examination import findings_of
from bftkit.ops.doctor.files import data_owner, halt_height
from bftkit.ops.doctor.node import ExaminedNode
from bftkit.ops.doctor.status import live
from bftkit.ops.ending import note_ending
from tests.ops.commands import bftkit
from tests.ops.in_process import node_in
from tests.ops.networks import CLASS, FACTORY, new_testnet

pytestmark = pytest.mark.full


@pytest.fixture(autouse=True)
def plain_streams(monkeypatch):
    """A node in the test's process must not replace its streams."""
    monkeypatch.setattr("bftkit.cli.home.node.unblock_streams", lambda: None)


@pytest.fixture(scope="module")
def template(tmp_path_factory) -> Home:
    [home] = new_testnet(
        tmp_path_factory.mktemp("endings") / "net", *CLASS, "--empty-block-interval-ms=50", validators=1
    )
    home.edit(halt_height=3, leader_timeout_ms=300)
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr("bftkit.cli.home.node.unblock_streams", lambda: None)
        assert run(["node", "run", str(home.path)]) == 0
    return home


@pytest.fixture
def home(template, tmp_path) -> Home:
    """A node that has exited at its halt height 3."""
    return Home(shutil.copytree(template.path, tmp_path / "n0"))


def halve(home: Home, pattern: str) -> None:
    data = (file := max(home.path.glob(pattern))).read_bytes()
    file.write_bytes(data[: len(data.rstrip(b"\0")) // 2])


def test_a_planned_halt_is_no_outage_until_the_height_is_raised(home):
    answer = bftkit("status", home.path)
    assert (answer["chain"]["condition"], answer["nodes"][0]["halted_at"]) == ("at-halt-height", 3)
    bftkit("status", home.path, "--height=4", code=1)
    (finding,) = live(ExaminedNode(home))
    assert (finding.severity, "halt height 3" in finding.text) == ("PASS", True)
    bftkit("config", "set", home.path, "halt_height=9")
    assert "halt height 3" in bftkit("status", home.path, code=3)["nodes"][0]["error"]


@pytest.mark.parametrize("pattern", ["data/*/blocks.db", "data/*/log/*/*.log", "data/state.db"])
def test_a_failed_start_is_reported(home, pattern):
    halve(home, pattern)
    assert run(["node", "run", str(home.path)]) == 4
    assert "exit code 4" in bftkit("status", home.path, code=3)["nodes"][0]["error"]
    (finding,) = live(ExaminedNode(home))
    assert (finding.severity, "`bftkit backup restore`" in finding.text) == ("FAIL", True)


def test_a_start_that_was_killed_is_reported(home):
    note_ending(home, "killed")
    assert "it was killed" in bftkit("status", home.path, code=3)["nodes"][0]["error"]


def test_a_truncated_database_is_called_damage(home):
    halve(home, "data/*/blocks.db")
    (finding,) = data_owner(ExaminedNode(home))
    assert (finding.severity, "damaged" in finding.text, "backup restore" in finding.advice) == ("FAIL", True, True)


def test_a_halt_height_that_has_passed_is_refused_and_reported(home):
    assert "has passed" in bftkit("config", "set", home.path, "halt_height=2", code=2)["error"]
    home.edit(halt_height=2)
    assert [each["check"] for each in bftkit("config", "check", home.path, code=1)["problems"]] == ["halt-height"]


def test_an_application_that_has_lost_its_state_replays_to_an_earlier_halt_height(home):
    for file in home.data_dir.glob("state.db*"):
        file.unlink()
    bftkit("config", "set", home.path, "halt_height=2")
    assert bftkit("config", "check", home.path)["problems"] == []
    with node_in(home) as wait_for_height:
        wait_for_height(2)
    assert "has passed" in bftkit("config", "set", home.path, "halt_height=1", code=2)["error"]


def test_an_earlier_halt_height_is_a_warning_if_only_the_application_knows_its_height(home):
    home.edit(halt_height=2)
    assert [each.severity for each in findings_of(lambda: halt_height(ExaminedNode(home)))] == ["WARN"]


def test_the_settings_of_a_running_node_are_checked(home):
    home.edit(halt_height=None)
    with node_in(home):
        assert "has passed" in bftkit("config", "set", home.path, "halt_height=2", code=2)["error"]
        home.config_file.write_text(home.config_file.read_text() + "halt_height = 50\n")
        [node] = bftkit("status", home.path, code=3)["nodes"]
    assert node["status"] is not None
    assert "halt_height is in the table" in node["error"]


def test_a_home_with_an_error_is_not_deployed(home, tmp_path):
    (home.path / "tokens.json").write_text("[")
    assert "tokens.json" in bftkit("config", "deploy", tmp_path / "out", home.path, code=2)["error"]
    assert not (tmp_path / "out").exists()


def test_a_killed_testnet_names_the_command_to_repeat(tmp_path):
    [home] = new_testnet(tmp_path, *FACTORY, validators=1)
    (tmp_path / "unfinished").touch()
    home.genesis_file.unlink()
    for path in (tmp_path, home.path):
        assert "`bftkit testnet new` has not finished" in bftkit("up", path, code=2)["error"]


@pytest.mark.parametrize(
    ("line", "hint"),
    [
        ('max_payload_bytes = "1MiB"', "of the genesis"),
        ("halt-height = 50", "mean halt_height"),
        ("workers = 8", "mean the validator's setting"),
        ("port = 1", None),
    ],
)
def test_a_key_of_a_factory_that_looks_misplaced_causes_a_warning(tmp_path, line, hint):
    [home] = new_testnet(tmp_path, *FACTORY, validators=1)
    home.config_file.write_text(f"{home.config_file.read_text()}{line}\n")
    texts = [each["text"] for each in bftkit("config", "check", tmp_path)["problems"]]
    assert [hint in each for each in texts] == ([True] if hint else [])
