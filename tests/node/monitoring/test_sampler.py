"""Samples of this process: by py-spy, and by programs in its place that fail."""

from __future__ import annotations

import threading
from pathlib import Path

import pytest

from bftkit.errors import ConfigurationError
from bftkit.node.monitoring import sampler
from bftkit.node.monitoring.sampler import Sampler
from tests.node.monitoring.stand_in_sampler import WAITS, WRITES, stand_in, system_allows_it


def spin(until: threading.Event) -> None:
    while not until.is_set():
        sum(range(1_000))


@pytest.mark.full
def test_every_thread_that_works_is_seen():
    is_allowed = system_allows_it()
    done = threading.Event()
    worker = threading.Thread(target=spin, args=(done,), name="spinning")
    worker.start()
    try:
        with Sampler("n0", 1) as running:
            if not is_allowed:
                with pytest.raises(ConfigurationError, match="does not let py-spy look"):
                    running.result()
                return
            profile = running.result()
    finally:
        done.set()
        worker.join()
    assert (profile.process, profile.elapsed_ms) == ("n0", 1_000)
    assert any(stack.startswith("spinning;") and ";spin (" in stack for stack in profile.stacks)


def test_sampling_can_be_ended_at_any_time_by_its_only_sampler(monkeypatch, tmp_path):
    stand_in(monkeypatch, tmp_path, WAITS)
    with Sampler("n0") as running:
        assert running._process.poll() is None
        with pytest.raises(ConfigurationError, match="profiled already"), Sampler("n0"):
            pass
    assert running._process.returncode is not None
    assert not running._stacks.parent.exists()


def test_without_py_spy_the_error_says_how_to_install_it(monkeypatch, tmp_path):
    monkeypatch.setenv("PATH", str(tmp_path))
    monkeypatch.setattr(sampler.sysconfig, "get_path", lambda name: str(tmp_path))
    with pytest.raises(ConfigurationError, match=r"pip install 'bftkit\[profile\]'"):
        Sampler("n0")


def test_threads_of_one_name_are_added_up_and_idle_threads_are_left_out(monkeypatch, tmp_path: Path):
    lines = [
        "thread (8): worker;work (a.py:9) 2",
        "thread (9): worker;work (a.py:9) 4",
        "thread (9): worker;get (queue.py:154);Condition.wait (threading.py:295) 80",
        "thread (7);f (a file (2).py:3) 1",
    ]
    stand_in(monkeypatch, tmp_path, WRITES.replace("thread (1): main;f (a.py:1) 7", "\n".join(lines)))
    with Sampler("n0", 1) as running:
        assert running.result().stacks == {"worker;work (a.py:9)": 6, ";f (a file (2).py:3)": 1}


def test_output_that_is_no_stack_is_an_error(monkeypatch, tmp_path: Path):
    stand_in(monkeypatch, tmp_path, WRITES.replace(" 7", " seven"))
    with Sampler("n0") as running, pytest.raises(ConfigurationError, match="other than folded stacks"):
        running.result()


@pytest.mark.parametrize(
    ("output", "reason"),
    [
        ("Permission Denied: Try running again", "SYS_PTRACE"),
        ("Error: Failed\\n\\nCaused by:\\n    0: Operation not permitted (os error 1)", "SYS_PTRACE"),
        ("\\nError: no python found\\nCaused by: nothing", "py-spy ended with code 1: Error: no python found$"),
        ("", "py-spy ended with code 1: no output"),
    ],
)
def test_the_error_says_why_there_is_no_profile(output, reason, monkeypatch, tmp_path: Path):
    stand_in(monkeypatch, tmp_path, f"printf '{output}'; exit 1")
    with Sampler("n0") as running, pytest.raises(ConfigurationError, match=reason):
        running.result()
