"""Start, find and stop the node processes of a local cluster.

The operating system reuses process IDs. The PID file therefore also records the start time, which prevents signalling
an unrelated process.
"""

import os
import signal
import subprocess
import sys
import tempfile
import time
from collections.abc import Callable, Collection, Iterator, Sequence
from contextlib import contextmanager, suppress
from functools import partial
from pathlib import Path
from types import ModuleType
from typing import IO, Any

import msgspec

from bftkit.admin.node_dir import data_dir
from bftkit.admin.processes.forked_process import ForkedProcess
from bftkit.admin.testnet import NewCluster, write_testnet
from bftkit.core.ids import DECODE_ERRORS
from bftkit.errors import ConfigurationError
from bftkit.host.config.chain_file import GENESIS_FILE
from bftkit.host.config.loader import NODE_FILE, refuse_retired, refuse_unjoined
from bftkit.host.config.observer_file import refuse_observer
from bftkit.host.platform import can_fork, process_start, require_posix
from bftkit.node import process as node_process
from bftkit.node.safety.data_dir import prepare_data_dir

PID_FILE = "node.pid"
"""The name of a node's PID file.

The file is kept in the node directory, or in the data directory if the node directory is read-only.
"""
LOG_FILE = "node.log"
"""The node's log file, next to `PID_FILE`, with one JSON object per line."""
STOP_TIMEOUT_S = 5.0
"""How long a node may take to stop before it is killed."""
LAST_LINES_BYTES = 65_536
"""Maximum number of bytes read from a node's log file when looking for a line."""


class ProcessRecord(msgspec.Struct, frozen=True):
    """A process ID and start time, which together identify a process despite PID reuse."""

    pid: int
    started: int
    """An opaque value that represents the process start time."""

    @property
    def is_alive(self) -> bool:
        """Whether the recorded process is still running."""
        return process_start(self.pid) == self.started

    def signal(self, number: int) -> None:
        """Send a signal if the process is still running."""
        if self.is_alive:
            with suppress(ProcessLookupError):
                os.kill(self.pid, number)


def record_of(pid: int) -> ProcessRecord:
    """Create a `ProcessRecord` for a running process."""
    return ProcessRecord(pid, process_start(pid) or 0)


def node_dirs(directory: Path) -> list[Path]:
    """Return the node directories at or directly below `directory`.

    Raises:
        ConfigurationError: No node directory was found.
    """
    if (directory / NODE_FILE).is_file():
        return [directory]
    found = sorted(path.parent for path in directory.glob(f"*/{NODE_FILE}"))
    if not found:
        refuse_retired(directory)
        refuse_observer(directory)
        refuse_unjoined(directory)
        if (directory / GENESIS_FILE).is_file():
            raise ConfigurationError(
                f"there are no nodes in {directory}; start remote members on their machines, or complete a new "
                "member's directory by repeating the command that created it"
            )
        raise ConfigurationError(
            f"there are no nodes in {directory}; create them with `bftkit testnet new {directory}`"
        )
    return found


def read_record(directory: Path) -> ProcessRecord | None:
    """Read the `ProcessRecord` from a node's PID file, or return None if the node is not running."""
    for place in (directory, data_dir(directory)):
        try:
            record = msgspec.json.decode((place / PID_FILE).read_bytes(), type=ProcessRecord)
        except (OSError, *DECODE_ERRORS):
            continue
        if record.is_alive:
            return record
    return None


def _runtime_directory(directory: Path) -> Path:
    """Return the directory for a node's log file and PID file."""
    require_posix("running node processes")
    return directory if os.access(directory, os.W_OK, effective_ids=True) else data_dir(directory)


class NodeProcess:
    """A node that runs as a child process."""

    def __init__(
        self,
        directory: Path,
        *,
        detached: bool = False,
        program: ModuleType = node_process,
        arguments: Sequence[str] | None = None,
    ) -> None:
        """Prepare to run `program.main(arguments)`.

        By default, this runs the node in `directory`.
        """
        self.directory = directory
        self.name: str = directory.name
        self._place = _runtime_directory(directory)
        self._detached = detached
        self._program = program
        self._arguments = [str(directory)] if arguments is None else list(arguments)
        self._process: subprocess.Popen[bytes] | ForkedProcess | None = None
        self._log_start = 0

    @property
    def pid(self) -> int:
        """The process ID, or 0 if the process was never started."""
        return self._process.pid if self._process is not None else 0

    @property
    def is_running(self) -> bool:
        """Whether the process is running."""
        return self._process is not None and self._process.poll() is None

    @property
    def exit_code(self) -> int | None:
        """The exit code, or None if the process has not exited."""
        return self._process.poll() if self._process is not None else None

    def exit_summary(self) -> str:
        """Return a message with the exit code, the reason from the last log line, and the path of the log."""
        path = self._place / LOG_FILE
        with path.open("rb") as file:
            file.seek(max(0, path.stat().st_size - LAST_LINES_BYTES))
            last = file.read().decode(errors="replace").splitlines()[-1:]
        try:
            reason = f": {msgspec.json.decode(last[0])['reason']}"
        except (IndexError, KeyError, TypeError, *DECODE_ERRORS):
            # The node was killed before it could log a reason.
            reason = ""
        return f"{self.name} ended with code {self.exit_code}{reason}; see {path}"

    def has_logged(self, event: str) -> bool:
        """Return whether `event` appears among the first lines logged since `start` was called."""
        with (self._place / LOG_FILE).open("rb") as file:
            file.seek(self._log_start)
            return f'"{event}"'.encode() in file.read(LAST_LINES_BYTES)

    def start(self, *, may_fork: bool = True) -> None:
        """Start the node process.

        Unless it is detached, the child exits when the parent process exits.
        """
        if read_record(self.directory) is not None:
            raise ConfigurationError(f"the node in {self.directory} is already running: stop it with `bftkit down`")
        prepare_data_dir(self._place)
        with (self._place / LOG_FILE).open("ab") as log:
            self._log_start = log.tell()
            if may_fork and not self._detached and can_fork():
                run: Callable[[], int] = partial(self._program.main, self._arguments)
                self._process = ForkedProcess(run, stdout=log.fileno(), stderr=log.fileno())
            else:
                self._process = self._spawn(log)
        record = record_of(self._process.pid)
        (self._place / PID_FILE).write_bytes(msgspec.json.encode(record))

    def _spawn(self, log: IO[bytes]) -> subprocess.Popen[bytes]:
        """Start the node in a new Python interpreter.

        The child gets its own session, so that Ctrl-C in the terminal reaches only the parent.
        """
        parent = [] if self._detached else ["--parent", str(os.getpid())]
        return subprocess.Popen(
            [sys.executable, "-P", "-m", self._program.__name__, *parent, *self._arguments],
            stdin=subprocess.DEVNULL,
            stdout=subprocess.DEVNULL,
            stderr=log,
            env=os.environ | {"PYTHONPATH": os.pathsep.join(filter(None, sys.path))},
            start_new_session=True,
        )

    def signal(self, number: int) -> None:
        """Send a signal if the process is running."""
        if self._process is not None and self.is_running:
            self._process.send_signal(number)

    def wait(self, timeout: float) -> bool:
        """Wait up to `timeout` seconds for the process to exit, and return whether it did."""
        if self._process is not None:
            try:
                self._process.wait(timeout)
            except subprocess.TimeoutExpired:
                return False
            (self._place / PID_FILE).unlink(missing_ok=True)
        return True


class LocalCluster:
    """A context manager that runs all nodes of a testnet as child processes."""

    def __init__(self, directory: Path, processes: Sequence[NodeProcess] | None = None) -> None:
        """Prepare to start `processes`, which defaults to one process per node directory."""
        self.directory = directory
        chosen = processes if processes is not None else [NodeProcess(path) for path in node_dirs(directory)]
        self.nodes: dict[str, NodeProcess] = {process.name: process for process in chosen}

    def __enter__(self) -> "LocalCluster":
        for node in self.nodes.values():
            node.start()
        return self

    def __exit__(self, *_: object) -> None:
        self.stop()

    @property
    def pids(self) -> list[int]:
        """The process IDs of the nodes."""
        return [node.pid for node in self.nodes.values()]

    def stop(self) -> None:
        """Stop all nodes."""
        stop_nodes(self.nodes.values())


@contextmanager
def temporary_testnet(purpose: str, directory: Path | None = None, **settings: Any) -> Iterator[Path]:
    """Yield a temporary cluster directory that uses free ports.

    The keyword arguments in `settings` are passed to `NewCluster`.
    """
    with tempfile.TemporaryDirectory(prefix=f"bftkit-{purpose}-", dir=directory) as scratch:
        net = Path(scratch) / "net"
        write_testnet(net, NewCluster(base_port=0, **settings))
        yield net


def stop_nodes(nodes: Collection[NodeProcess]) -> None:
    """Stop nodes concurrently, and kill any that are still running after `STOP_TIMEOUT_S`."""
    for node in nodes:
        node.signal(signal.SIGTERM)
    deadline = time.monotonic() + STOP_TIMEOUT_S
    for node in nodes:
        if not node.wait(max(0.1, deadline - time.monotonic())):
            node.signal(signal.SIGKILL)
            node.wait(STOP_TIMEOUT_S)


def stop_recorded(directory: Path, *, kill: bool = False) -> list[str]:
    """Stop the nodes that `bftkit up` started in a directory, and return their names.

    Nodes are found by their PID files, because a removed member has no configuration file but may still be running.
    With `kill`, the nodes get SIGKILL immediately instead of a graceful shutdown.

    Raises:
        ConfigurationError: The directory contains no nodes.
    """
    directories = [directory, *sorted(path for path in directory.glob("*") if path.is_dir())]
    running = [(location, record) for location in directories if (record := read_record(location))]
    if not running:
        node_dirs(directory)
    for _, record in running:
        record.signal(signal.SIGKILL if kill else signal.SIGTERM)
    deadline = time.monotonic() + STOP_TIMEOUT_S
    for location, record in running:
        while record.is_alive and time.monotonic() < deadline:
            time.sleep(0.02)
        record.signal(signal.SIGKILL)
        (_runtime_directory(location) / PID_FILE).unlink(missing_ok=True)
    return [location.name for location, _ in running]
