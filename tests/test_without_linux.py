"""What a developer uses on macOS: it has no /proc, no `os.fdatasync` and no `os.sched_getaffinity`."""

import fcntl
import os
import subprocess
import sys
from pathlib import Path

import pytest

from bftkit.admin.processes import cluster
from bftkit.bench.load import environment
from bftkit.host.storage import file_system
from bftkit.host.storage.files import FileStorage


@pytest.fixture(autouse=True)
def without_linux(monkeypatch):
    monkeypatch.delattr(os, "fdatasync", raising=False)
    monkeypatch.delattr(os, "sched_getaffinity", raising=False)
    for module in (cluster, environment):
        monkeypatch.setattr(module, "PROC", Path("/no such folder"))
    monkeypatch.setattr(file_system, "MOUNT_TABLE", Path("/no such file"))


def test_a_sync_empties_the_cache_of_the_drive(tmp_path, monkeypatch):
    asked = []
    monkeypatch.setattr(fcntl, "F_FULLFSYNC", 51, raising=False)
    monkeypatch.setattr(fcntl, "fcntl", lambda descriptor, command: asked.append(command))
    file = FileStorage(tmp_path).open_append("file")
    file.write([b"x"])
    file.sync()
    file.close()
    assert asked == [51]


def test_a_process_is_recognized_for_as_long_as_it_runs():
    with subprocess.Popen([sys.executable, "-c", "input()"], stdin=subprocess.PIPE) as process:
        record = cluster.record_of(process.pid)
        assert record.is_alive
        assert not cluster.ProcessRecord(record.pid, record.started + 1).is_alive
        process.communicate(b"\n")
    assert not record.is_alive


def test_a_benchmark_describes_the_machine(tmp_path, monkeypatch):
    monkeypatch.setattr("bftkit.host.storage.file_system.MOUNT_TABLE", Path("/no such file"))
    monkeypatch.setenv("PATH", str(tmp_path))  # nor the program `mount`
    found = environment.environment(tmp_path)
    assert found["file_system"]
    assert found["cores_usable"] == os.cpu_count()
