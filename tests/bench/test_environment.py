"""The description of the machine."""

import json
import sys
import time
from pathlib import Path
from types import SimpleNamespace

import psutil
import pytest

from bftkit.bench.environment import digest_of, environment, file_system, syncs_to_disk
from bftkit.platform import allowed_cores, cpu_limit, other_cpu_seconds


def test_the_fingerprint_is_plain_and_complete(tmp_path):
    found = json.loads(json.dumps(environment(tmp_path)))
    assert found["cores"] >= 1
    assert found["python"].startswith("CPython")
    assert found["libraries"]["msgspec"]
    assert found["file_system"] == file_system(tmp_path)
    assert found["digest"] == digest_of(found)


def test_the_digest_depends_only_on_what_affects_figures(tmp_path):
    found = environment(tmp_path)
    libraries = found["libraries"]
    same = {**found, "load_average": 99, "command": [], "libraries": {**libraries, "bftkit": "2", "other": "1"}}
    assert digest_of(same) == found["digest"]
    others = ({"cores": 99}, {"python": "CPython 9"}, {"libraries": {**libraries, "anyio": "9"}})
    assert len({digest_of(found | other) for other in others} | {found["digest"]}) == 4


@pytest.mark.parametrize(
    ("limits", "cores"),
    [
        ({}, None),
        ({"": "max 100000"}, None),
        ({"a/b": "150000 100000"}, 1.5),
        ({"a": "50000 100000", "a/b": "max 100000"}, 0.5),
        ({"a": "400000 100000", "a/b": "200000 100000", "a/other": "1000 100000"}, 2),
    ],
)
def test_the_tightest_control_group_limits_the_processor(limits, cores, tmp_path):
    groups, own = tmp_path / "groups", tmp_path / "own"
    (groups / "a" / "b").mkdir(parents=True)
    (groups / "a" / "other").mkdir()
    own.write_text("4:memory:/a/other\n0::/a/b\n", "utf-8")
    for group, limit in limits.items():
        (groups / group / "cpu.max").write_text(limit + "\n", "utf-8")
    assert cpu_limit(groups, own) == cores


@pytest.mark.skipif(sys.platform != "linux", reason="only Linux mounts /dev/shm and /proc")
def test_memory_is_not_a_disk():
    shared = Path("/dev/shm")
    if shared.is_dir():
        assert file_system(shared) == "tmpfs"
        assert not syncs_to_disk(shared)
    assert file_system(Path("/proc")) == "proc"


def test_other_cpu_time_includes_stolen_time_and_excludes_own_work(monkeypatch):
    core = SimpleNamespace(user=0.0, steal=0.0, idle=0.0)
    monkeypatch.setattr(psutil, "cpu_times", lambda percpu: [core] * 4096)
    before = other_cpu_seconds()
    core.user = core.steal = core.idle = 1000.0
    until = time.process_time() + 0.1
    while time.process_time() < until:
        pass
    assert 0.05 < 2000 * allowed_cores() - (other_cpu_seconds() - before) < 100
