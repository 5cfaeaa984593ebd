"""Shell scripts in the place of py-spy, and a check whether the kernel allows the real one here."""

from __future__ import annotations

import os
import subprocess
import sys
from pathlib import Path

import pytest

from bftkit.node.monitoring.sampler import _set_tracer

WRITES = 'while [ "$1" != --output ]; do shift; done; echo "thread (1): main;f (a.py:1) 7" > "$2"'
"""Writes a profile at once."""
WAITS = "exec sleep 600"
"""Samples until it receives a signal."""
_TRACES_ITS_PARENT = "import ctypes, os; exit(ctypes.CDLL(None).ptrace(0x4206, os.getppid(), None, None) != 0)"
"""PTRACE_SEIZE: it does not stop the traced process, and ends with the child."""


def stand_in(monkeypatch: pytest.MonkeyPatch, folder: Path, script: str) -> None:
    """Put a shell script in the place of py-spy."""
    program = folder / "py-spy"
    program.write_text(f"#!/bin/sh\n{script}\n", "utf-8")
    program.chmod(0o700)
    monkeypatch.setattr("bftkit.node.monitoring.sampler.sysconfig.get_path", lambda name: str(folder))
    if script == WAITS:
        # A shell in the background starts its children with SIGINT ignored, so only SIGKILL ends this one.
        monkeypatch.setattr("bftkit.node.monitoring.sampler.ENDING_S", 0.2)
    monkeypatch.setenv("PATH", os.pathsep.join((str(folder), os.environ["PATH"])))


def system_allows_it() -> bool:
    """Return whether the kernel lets a process trace its parent."""
    _set_tracer(os.getpid())
    try:
        return subprocess.run([sys.executable, "-c", _TRACES_ITS_PARENT], check=False).returncode == 0
    finally:
        _set_tracer(0)
