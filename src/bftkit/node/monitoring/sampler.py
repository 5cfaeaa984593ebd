"""Sample this process with py-spy, which runs as a child process and reads the stacks of all threads.

This process is not instrumented: it runs at full speed and pauses for a moment at each sample. The memory of py-spy
grows with the number of distinct stacks, not with time.
"""

import ctypes
import os
import re
import shutil
import signal
import subprocess
import sys
import sysconfig
import threading
import time
from collections import Counter
from contextlib import ExitStack, suppress
from pathlib import Path
from tempfile import TemporaryDirectory
from types import TracebackType
from typing import Self

from bftkit.errors import ConfigurationError
from bftkit.extras import needs
from bftkit.node.monitoring.cpu_profile import RATE, CpuProfile

PROGRAM = "py-spy"
PR_SET_PTRACER = 0x59616D61
"""From linux/prctl.h: names the process that may trace this one, where the Yama security module restricts that."""
ENDING_S = 10.0
"""Seconds that py-spy has to write its samples after it was told to stop; then it is killed."""
SIGNAL_INTERVAL_S = 0.5
"""Pause before py-spy is signalled again."""
_DENIED = re.compile(r"denied|not permitted", re.IGNORECASE)
_ADVICE = "a container needs the capability SYS_PTRACE, and kernel.yama.ptrace_scope must not be above 1"
_THREAD_ID = re.compile(r"^thread \(\w+\)(: )?")
# py-spy takes some waiting threads for busy ones, such as the thread that waits for py-spy itself.
_IDLE = re.compile(r"\bwait \(threading\.py:\d+\)$|\bselect \(selectors\.py:\d+\)$|\b_try_wait \(subprocess\.py:\d+\)$")
_sampling = threading.Lock()
"""Held while this process is sampled: the kernel allows one tracer at a time."""


def find_program() -> str:
    """Return the path of py-spy; ConfigurationError if it is not installed."""
    places = os.pathsep.join((sysconfig.get_path("scripts"), os.environ.get("PATH", os.defpath)))
    program = shutil.which(PROGRAM, path=places)
    if program is None:
        raise ConfigurationError(needs("profiling", PROGRAM))
    return program


class Sampler:
    """Samples this process while the context is open, or for a number of seconds; one sampler at a time."""

    def __init__(self, process: str, seconds: int = 0) -> None:
        """Prepare a profile with the name `process`; ConfigurationError if py-spy is not installed."""
        self._name = process
        self._seconds = seconds
        self._command = [find_program(), "record", "--pid", str(os.getpid()), "--rate", str(RATE)]
        # "raw" means folded stacks. Only this format counts equal stacks at once; the others keep each sample.
        self._command += ["--format", "raw", "--function", "--threads"]
        self._command += ["--duration", str(seconds)] if seconds else []

    def __enter__(self) -> Self:
        if not _sampling.acquire(blocking=False):
            raise ConfigurationError("this process is being profiled already")
        with ExitStack() as undo:
            undo.callback(_sampling.release)
            folder = undo.enter_context(TemporaryDirectory(prefix="bftkit-profile-"))
            self._stacks, self._output = (Path(folder, name) for name in ("stacks", "output"))
            undo.callback(_set_tracer, 0)
            _set_tracer(os.getpid())
            with self._output.open("wb") as output:
                # In a session of its own: Ctrl-C in a terminal must reach py-spy only through this process.
                self._process = subprocess.Popen(
                    [*self._command, "--output", str(self._stacks)],
                    stdin=subprocess.DEVNULL,
                    stdout=output,
                    stderr=subprocess.STDOUT,
                    start_new_session=True,
                )
            undo.callback(self._end)
            self._began = time.monotonic()
            self._undo = undo.pop_all()
        return self

    def __exit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> None:
        self._undo.close()

    def _end(self) -> None:
        deadline = time.monotonic() + ENDING_S
        while self._process.poll() is None:
            # SIGINT first: py-spy killed in the middle of a sample could leave this process stopped for good.
            # And again: py-spy misses a signal that comes before it has installed its handler.
            self._process.send_signal(signal.SIGINT if time.monotonic() < deadline else signal.SIGKILL)
            with suppress(subprocess.TimeoutExpired):
                self._process.wait(SIGNAL_INTERVAL_S)

    def stop(self) -> None:
        """Stop sampling; `result` returns soon afterwards."""
        self._process.send_signal(signal.SIGINT)

    def result(self, timeout: float | None = None) -> CpuProfile:
        """Wait for the end of sampling and return the profile; ConfigurationError says why there is none."""
        try:
            code = self._process.wait(timeout)
        except subprocess.TimeoutExpired as error:
            raise ConfigurationError(f"{PROGRAM} does not end") from error
        elapsed_s = self._seconds or time.monotonic() - self._began
        if code or not self._stacks.exists():
            raise ConfigurationError(self._problem(code))
        stacks = Counter[str]()
        try:
            for line in self._stacks.read_text("utf-8", "replace").splitlines():
                stack, _, count = line.rpartition(" ")
                if not _IDLE.search(stack):
                    stacks[_THREAD_ID.sub("", stack)] += int(count)
        except ValueError as error:
            raise ConfigurationError(f"{PROGRAM} has written something other than folded stacks: {error}") from error
        return CpuProfile(self._name, round(1_000 * elapsed_s), dict(stacks))

    def _problem(self, code: int) -> str:
        """Return why py-spy has written no samples, judged by its output."""
        output = self._output.read_text("utf-8", "replace")
        if _DENIED.search(output):
            return f"the system does not let {PROGRAM} look into this process: {_ADVICE}"
        reason = next((line for line in output.splitlines() if line.strip()), "no output")
        return f"{PROGRAM} ended with code {code}: {reason}"


def _set_tracer(process: int) -> None:
    """Let a process and its children trace this process, 0 for none; only Linux restricts that."""
    if sys.platform.startswith("linux"):
        # The call fails on a kernel without Yama, which restricts nothing either.
        ctypes.CDLL(None).prctl(PR_SET_PTRACER, ctypes.c_ulong(process), 0, 0, 0)
