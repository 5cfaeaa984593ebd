"""Start a child process by forking.

The child inherits all imported modules, so it starts in milliseconds.
"""

import atexit
import multiprocessing
import os
import signal
import subprocess
import sys
from collections.abc import Callable

from bftkit.host.platform import die_with_parent


class ForkedProcess:
    """A `multiprocessing` process with the interface of `subprocess.Popen`.

    The child runs a function and exits with its result. It is killed when this process exits.
    """

    def __init__(self, function: Callable[[], int], *, stdout: int, stderr: int) -> None:
        arguments = function, os.getpid(), stdout, stderr
        self._process = multiprocessing.get_context("fork").Process(target=_run_child, args=arguments)
        self._process.start()
        atexit.register(self.kill)  # otherwise `multiprocessing` would wait for the child at exit
        self.pid: int = self._process.pid or 0
        """The child's process ID."""

    def poll(self) -> int | None:
        """Return the exit code or the negated signal number, or None while the process is running."""
        return self._process.exitcode

    def wait(self, timeout: float) -> int:
        """Wait for the process to exit, and return its exit code.

        Raises:
            subprocess.TimeoutExpired: The process is still running after `timeout` seconds.
        """
        self._process.join(timeout)
        if (code := self.poll()) is None:
            raise subprocess.TimeoutExpired(f"process {self.pid}", timeout)
        atexit.unregister(self.kill)
        return code

    def send_signal(self, number: int) -> None:
        """Send a signal if the process is still running."""
        if self.poll() is None:
            os.kill(self.pid, number)

    def kill(self) -> None:
        """Send SIGKILL."""
        self._process.kill()


def _run_child(function: Callable[[], int], parent: int, stdout: int, stderr: int) -> None:
    """Run the function with its own session, signal handlers and streams, like a new interpreter."""
    os.setsid()
    signal.signal(signal.SIGINT, signal.default_int_handler)
    for number in (signal.SIGTERM, signal.SIGHUP):
        signal.signal(number, signal.SIG_DFL)
    os.dup2(stdout, 1)
    os.dup2(stderr, 2)
    sys.stdout, sys.stderr = (os.fdopen(each, "w", encoding="utf-8", closefd=False) for each in (1, 2))
    die_with_parent(parent)
    sys.exit(function())
