"""Start a child process by forking: it inherits the imported modules, and so starts in milliseconds."""

import os
import signal
import subprocess
import sys
import threading
import time
import traceback
from collections.abc import Callable

from bftkit.node.process import die_with_parent

POLL_S = 0.005
"""Pause between two checks whether a child has ended."""


def can_fork() -> bool:
    """Return whether this process has a single thread.

    Otherwise a child could inherit a lock that no thread there would ever release.
    """
    return threading.active_count() == 1


class ForkedProcess:
    """A child process that runs a function and exits with its result. It is killed when this process ends.

    The methods are those of `subprocess.Popen`.
    """

    def __init__(self, function: Callable[[], int], *, stdout: int, stderr: int) -> None:
        # Before the fork, or both processes would write what is buffered now.
        sys.stdout.flush()
        sys.stderr.flush()
        parent = os.getpid()
        self._code: int | None = None
        self.pid: int = os.fork()
        """The child's id."""
        if self.pid == 0:
            _run_child(function, parent, stdout, stderr)

    def poll(self) -> int | None:
        """Return the exit code, or the negative signal number; None while the process runs."""
        if self._code is None:
            pid, status = os.waitpid(self.pid, os.WNOHANG)
            if pid:
                self._code = os.waitstatus_to_exitcode(status)
        return self._code

    def wait(self, timeout: float) -> int:
        """Wait for the end of the process and return its exit code; `subprocess.TimeoutExpired` if it takes longer."""
        deadline = time.monotonic() + timeout
        while (code := self.poll()) is None:
            if time.monotonic() >= deadline:
                raise subprocess.TimeoutExpired(f"process {self.pid}", timeout)
            time.sleep(POLL_S)
        return code

    def send_signal(self, number: int) -> None:
        """Send a signal if the process still runs."""
        if self.poll() is None:
            os.kill(self.pid, number)

    def kill(self) -> None:
        """Send SIGKILL."""
        self.send_signal(signal.SIGKILL)


def _run_child(function: Callable[[], int], parent: int, stdout: int, stderr: int) -> None:
    """Run the function in the child and exit; never returns into the parent's code."""
    code = 1
    try:
        # A fresh interpreter would have a session, signal handlers and streams of its own.
        os.setsid()
        signal.signal(signal.SIGINT, signal.default_int_handler)
        for number in (signal.SIGTERM, signal.SIGHUP):
            signal.signal(number, signal.SIG_DFL)
        os.dup2(stdout, 1)
        os.dup2(stderr, 2)
        sys.stdout = os.fdopen(1, "w", encoding="utf-8", closefd=False)
        sys.stderr = os.fdopen(2, "w", encoding="utf-8", closefd=False)
        die_with_parent(parent)
        code = function()
    except BaseException:
        traceback.print_exc()
    finally:
        sys.stdout.flush()
        sys.stderr.flush()
        os._exit(code)
