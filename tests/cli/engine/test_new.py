"""`bftkit engine new`: the package that it writes works, and nothing is overwritten."""

import errno
import json
import os
import runpy
import subprocess
import sys
import tomllib
from pathlib import Path

import msgspec
import pytest

from bftkit.cli.main import FINE, USAGE, run
from bftkit.core.quorum import FaultModel
from bftkit.testing.conformance import examine_engine
from bftkit.testing.faults.profile import profile_of
from bftkit.testing.faults.random_choices import Choices
from bftkit.testing.simulator.schedule import ChainSchedule
from bftkit.testing.template import LONGEST_NAME, write_engine_package
from tests.docs.pages import ROOT, Page


@pytest.fixture(autouse=True)
def here(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)


@pytest.fixture
def spec():
    write_engine_package("lead", Path("lead"))
    return runpy.run_path("lead/src/bftkit_lead/engine.py")["bftkit_engine"]()


@pytest.mark.full
@pytest.mark.parametrize("name", ["a", "tendermint_lite", "class", "x-" + "y" * (LONGEST_NAME - 2)])
def test_a_tidy_package_is_written(name, capsys):
    assert run(["engine", "new", name, "--json"]) == FINE
    document = json.loads(capsys.readouterr().out)
    assert (document["engine"], document["directory"]) == (name, name)
    assert sorted(document["files"]) == sorted(str(path) for path in Path().rglob("*") if path.is_file())
    module = tomllib.loads(Path(name, "pyproject.toml").read_text())["project"]["entry-points"]["bftkit"][name]
    engine = Path(name, "src", *module.split(".")).with_suffix(".py")
    assert runpy.run_path(str(engine))["bftkit_engine"]().name == name
    for words in (["check"], ["format", "--check"]):
        subprocess.run([sys.executable, "-m", "ruff", *words], cwd=name, check=True)


@pytest.mark.parametrize(
    ("name", "reason"),
    [
        *((name, "invalid engine name") for name in ("", "Big", "1st", "a/b", "..", "a b", "a-", "é", "a\n", "a" * 33)),
        ("raft", "the engine 'raft' is already installed"),
        ("taken", "the package bftkit_taken already exists"),
        *((name, f"{name} already exists") for name in ("directory", "file", "link")),
    ],
)
def test_a_bad_or_taken_name_changes_nothing(name, reason, capsys, tmp_path, monkeypatch):
    Path("directory").mkdir()
    Path("directory/bftkit_taken.py").touch()
    Path("file").touch()
    Path("link").symlink_to("nowhere")
    monkeypatch.syspath_prepend(tmp_path / "directory")
    before = sorted(Path().rglob("*"))
    assert run(["engine", "new", name, "--json"]) == USAGE
    assert reason in json.loads(capsys.readouterr().out)["error"]
    assert sorted(Path().rglob("*")) == before


def test_a_full_disk_leaves_no_half_package(monkeypatch, capsys):
    def fail(*arguments, **options):
        raise OSError(errno.ENOSPC, os.strerror(errno.ENOSPC))

    monkeypatch.setattr(Path, "write_text", fail)
    assert run(["engine", "new", "lead"]) == USAGE
    assert "No space left" in capsys.readouterr().err
    assert not Path("lead").exists()


def test_the_kit_finds_a_compaction_that_drops_the_open_proposal():
    write_engine_package("lead", Path("lead"))
    path = Path("lead/src/bftkit_lead/engine.py")
    path.write_text(path.read_text().replace("tuple(self.proposals.values())", "()"))
    broken = runpy.run_path(str(path))["bftkit_engine"]()
    assert examine_engine(broken, properties=["durable-votes"], members=[3]).failures


def test_the_engine_decides_again_what_a_crash_has_lost(spec):
    properties = ["restarts", "power-cuts"]
    assert not examine_engine(spec, properties=properties, members=[1], seeds=[2], replaces_leader=False).failures


def test_the_engine_is_excused_only_from_what_it_declares(spec):
    promises = ["without-leader", "without-followers"]
    report = examine_engine(spec, properties=promises, members=[3], replaces_leader=False)
    assert report.not_applicable == {"without-leader": "the engine never replaces its leader"}
    assert [(result.name, result.failure) for result in report.results] == [("without-followers", None)]
    report = examine_engine(spec, properties=promises, members=[3])
    assert ([failure.property for failure in report.failures], report.not_applicable) == (["without-leader"], {})


@pytest.mark.parametrize(
    ("changes", "missing"),
    [
        ({"fault_model": FaultModel.BYZANTINE}, "claims"),
        ({"signing": {"vote": None}}, "claims"),
        ({"fault_model": FaultModel.BYZANTINE, "claims": lambda sender, message: ()}, "commit_problem"),
    ],
)
def test_an_engine_that_signs_cannot_keep_the_defaults(spec, changes, missing):
    with pytest.raises(ValueError, match=f"lead must define `{missing}`"):
        type(spec)(**msgspec.structs.asdict(spec) | changes)


@pytest.mark.slow
@pytest.mark.parametrize("profile", ["crash", "disk", "network"])
def test_simulated_faults_reveal_only_that_the_leader_is_fixed(spec, profile):
    for seed in range(4):
        schedule = ChainSchedule(Choices(seed), profile_of(profile, seed), spec, 3)
        violations = schedule.finish().violations
        world = schedule.world
        leader = world.nodes[world.keys.index(world.checks.state.validators.keys[0])]
        expected = "a proposal for height" if leader.is_retired else "a correct leader has lost its term"
        assert all(expected in each for each in violations), (seed, violations)


@pytest.mark.slow
@pytest.mark.processes
def test_the_installed_package_passes_its_own_checks(tmp_path):
    reader = Page("docs/start/own-engine.md", tmp_path)
    try:
        reader.shell("bftkit engine new my-engine && cd my-engine && pip install -e '.[test]'")
        assert " passed" in reader.shell("pytest -q")
        # mypy does not follow the .pth file by which this environment sees bftkit.
        reader.shell(f"MYPYPATH={ROOT / 'src'} mypy --python-executable {sys.executable}")
        reader.shell("sed -i.bak 's/outputs.Persist(Record((proposal,))), //' src/bftkit_my_engine/engine.py")
        assert "1 failed" in reader.shell("pytest -q -k across_a_restart  # exits with 1")
    finally:
        reader.close()


@pytest.mark.slow
@pytest.mark.processes
def test_the_byzantine_package_is_tidy_and_typed(tmp_path):
    reader = Page("docs/start/byzantine-engine.md", tmp_path)
    name = "x-" + "y" * (LONGEST_NAME - 2)
    try:
        reader.shell(f"bftkit engine new {name} --byzantine && cd {name} && pip install -e '.[test]'")
        assert "1 passed" in reader.shell("pytest -q -k failed_leader")
        reader.shell(f"{sys.executable} -m ruff check && {sys.executable} -m ruff format --check")
        reader.shell(f"MYPYPATH={ROOT / 'src'} mypy --python-executable {sys.executable}")
    finally:
        reader.close()
