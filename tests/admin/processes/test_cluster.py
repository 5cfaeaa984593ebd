"""Node processes: only those of the cluster are ever signalled."""

import os
import signal
import subprocess
import sys
import threading
import time

import msgspec
import pytest

from bftkit.admin.processes.cluster import (
    PID_FILE,
    NodeProcess,
    ProcessRecord,
    node_dirs,
    read_record,
    record_of,
    stop_recorded,
)
from bftkit.errors import ConfigurationError
from bftkit.host.platform import can_fork, cpu_seconds, process_age_s


@pytest.fixture
def sleeper():
    process = subprocess.Popen([sys.executable, "-c", "input()"], stdin=subprocess.PIPE)
    yield process
    process.kill()
    process.communicate()


def node_dir(tmp_path, record):
    directory = tmp_path / "n0"
    directory.mkdir()
    (directory / "bftkit.toml").touch()
    (directory / PID_FILE).write_bytes(msgspec.json.encode(record))
    return directory


def test_a_record_knows_its_process(sleeper, tmp_path):
    record = record_of(sleeper.pid)
    directory = node_dir(tmp_path, record)
    assert read_record(directory) == record
    sleeper.kill()
    sleeper.wait()
    assert not record.is_alive
    assert read_record(directory) is None


@pytest.mark.parametrize(("kill", "number"), [(False, signal.SIGTERM), (True, signal.SIGKILL)])
def test_down_stops_the_recorded_processes(sleeper, tmp_path, kill, number):
    directory = node_dir(tmp_path, record_of(sleeper.pid))
    assert stop_recorded(tmp_path, kill=kill) == ["n0"]
    assert sleeper.wait(5) == -number
    assert not (directory / PID_FILE).exists()


def test_a_node_that_runs_is_stopped_though_its_group_has_removed_it(sleeper, tmp_path):
    directory = node_dir(tmp_path, record_of(sleeper.pid))
    (directory / "bftkit.toml").rename(directory / "bftkit.toml.removed")
    assert stop_recorded(tmp_path) == ["n0"]
    assert sleeper.wait(5) == -signal.SIGTERM


def test_a_later_process_with_the_same_id_is_left_alone(sleeper, tmp_path):
    record = record_of(sleeper.pid)
    node_dir(tmp_path, ProcessRecord(record.pid, record.started - 1))
    assert stop_recorded(tmp_path) == []
    ProcessRecord(record.pid, record.started - 1).signal(signal.SIGKILL)
    assert sleeper.poll() is None


@pytest.mark.parametrize("content", [b"", b"nonsense", b"{}"])
def test_a_damaged_record_is_none(content, tmp_path):
    directory = node_dir(tmp_path, ProcessRecord(1, 1))
    (directory / PID_FILE).write_bytes(content)
    assert read_record(directory) is None


def test_a_directory_without_nodes_is_refused(tmp_path):
    with pytest.raises(ConfigurationError, match="no nodes"):
        node_dirs(tmp_path)


def test_processor_time_and_age():
    assert (cpu_seconds(os.getpid()) or 0) > 0
    assert cpu_seconds(2**22 + 1) is None
    assert 0 < process_age_s() < 24 * 3600


def test_the_processor_time_of_a_process_is_that_of_its_children_too():
    spin = "import time; began = time.process_time()\nwhile time.process_time() < began + 0.3: pass\nprint(flush=True)"
    program = f"import subprocess, sys; subprocess.run([sys.executable, '-c', {spin + chr(10) + 'input()'!r}])"
    with subprocess.Popen([sys.executable, "-c", program], stdin=subprocess.PIPE, stdout=subprocess.PIPE) as process:
        assert process.stdout is not None
        process.stdout.readline()
        assert (cpu_seconds(process.pid) or 0) >= 0.25
        process.communicate(b"\n")


FORKING = """
import os, signal, sys
from bftkit.admin.processes.forked_process import ForkedProcess
from bftkit.host.platform import can_fork
assert can_fork()
child = ForkedProcess(lambda: print("from the child") or 7, stdout=1, stderr=2)
assert child.wait(10) == 7
broken = ForkedProcess(lambda: 1 // 0, stdout=1, stderr=1)
assert broken.wait(10) == 1
endless = ForkedProcess(lambda: signal.pause() or 0, stdout=1, stderr=2)
assert endless.poll() is None
endless.send_signal(signal.SIGKILL)
assert endless.wait(10) == -signal.SIGKILL
ForkedProcess(lambda: signal.pause() or 0, stdout=1, stderr=2)  # must not keep the parent from exiting
print("parent ends")
"""


@pytest.mark.skipif(sys.platform != "linux", reason="nodes are forked only on Linux")
def test_a_forked_child_runs_its_function_and_nothing_of_the_parent():
    done = subprocess.run([sys.executable, "-c", FORKING], capture_output=True, text=True, check=False, timeout=60)
    assert done.returncode == 0, done.stderr
    assert done.stdout.count("from the child") == done.stdout.count("parent ends") == 1
    assert "ZeroDivisionError" in done.stdout


def test_a_process_with_threads_does_not_fork():
    end = threading.Event()
    thread = threading.Thread(target=end.wait)
    thread.start()
    assert not can_fork()
    end.set()
    thread.join()


@pytest.mark.full
def test_a_file_in_the_working_directory_replaces_no_module_of_a_node(tmp_path, monkeypatch):
    (tmp_path / "msgspec.py").write_text("raise SystemExit(99)")
    monkeypatch.chdir(tmp_path)
    node = NodeProcess(tmp_path / "unconfigured")
    node.start(may_fork=False)
    while node.is_running:
        time.sleep(0.05)
    assert "bftkit.toml" in node.exit_summary()
