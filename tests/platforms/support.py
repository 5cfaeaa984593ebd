"""Portable ways for tests to intercept syncs and to measure memory."""

from collections.abc import Callable
from contextlib import suppress
from pathlib import Path

import psutil
import pytest

from bftkit import plain_file, platform
from bftkit.chain.storage import files, sqlite


def patch_sync(monkeypatch: pytest.MonkeyPatch, replacement: Callable[[int], None]) -> None:
    """Call `replacement` with the descriptor whenever the storage layer would sync a file or directory."""
    for module in (platform, files, plain_file, sqlite):
        monkeypatch.setattr(module, "sync_file", lambda descriptor, **_: replacement(descriptor))


def memory_mib(pid: int, *linux_fields: str) -> float:
    """Return the sum of these fields of /proc/PID/status, or the resident memory where they are unavailable."""
    with suppress(OSError, KeyError):
        status = dict(line.split(":", 1) for line in Path(f"/proc/{pid}/status").read_text("utf-8").splitlines())
        return sum(int(status[field].split()[0]) for field in linux_fields) / 1024
    return psutil.Process(pid).memory_info().rss / 2**20
