"""Start, find and stop the node processes of a cluster on this machine.

The operating system reuses process ids. So a node's folder records the start time as well, and no other process is ever
signalled.
"""

import os
import signal
import subprocess
import sys
import tempfile
import time
from collections.abc import Callable, Collection, Iterator, Sequence
from contextlib import contextmanager
from functools import partial
from pathlib import Path
from types import ModuleType
from typing import IO, Any

import msgspec

from bftkit.admin.node_folder import data_folder
from bftkit.admin.processes.forked_process import ForkedProcess
from bftkit.admin.testnet import NewCluster, write_testnet
from bftkit.core.ids import DECODE_ERRORS
from bftkit.errors import ConfigurationError
from bftkit.host.config.loader import NODE_FILE, refuse_retired
from bftkit.host.config.observer_file import refuse_observer
from bftkit.host.platform import can_fork, process_start, require_posix
from bftkit.node import process as node_process
from bftkit.node.safety.data_folder import prepare_data_folder

PID_FILE = "node.pid"
"""In a node's folder, or, if that is read-only, in its data folder: the process that runs the node."""
LOG_FILE = "node.log"
"""Beside `PID_FILE`: the node's log, one JSON object per line."""
STOP_TIMEOUT_S = 5.0
"""How long a node may take to stop before it is killed."""
LAST_LINES_BYTES = 65_536
"""How much of a log is read to find its last line."""


class ProcessRecord(msgspec.Struct, frozen=True):
    """A process, distinguished from later ones with the same id."""

    pid: int
    started: int
    """A number that stands for the time at which the process started."""

    @property
    def is_alive(self) -> bool:
        """Return whether this process still runs."""
        return process_start(self.pid) == self.started

    def signal(self, number: int) -> None:
        """Send a signal if the process still runs."""
        if self.is_alive:
            try:
                os.kill(self.pid, number)
            except ProcessLookupError:
                return


def record_of(pid: int) -> ProcessRecord:
    """Return the record of a running process."""
    return ProcessRecord(pid, process_start(pid) or 0)


def node_folders(directory: Path) -> list[Path]:
    """List the node folders of a testnet, or the given folder of a single node; ConfigurationError if there is none."""
    if (directory / NODE_FILE).is_file():
        return [directory]
    found = sorted(path.parent for path in directory.glob(f"*/{NODE_FILE}"))
    if not found:
        refuse_retired(directory)
        refuse_observer(directory)
        raise ConfigurationError(
            f"there are no nodes in {directory}; create them with `bftkit testnet new {directory}`"
        )
    return found


def read_record(folder: Path) -> ProcessRecord | None:
    """Return the process that runs the node of a folder, or None."""
    for place in (folder, data_folder(folder)):
        try:
            record = msgspec.json.decode((place / PID_FILE).read_bytes(), type=ProcessRecord)
        except (OSError, *DECODE_ERRORS):
            continue
        if record.is_alive:
            return record
    return None


def _writable_place(folder: Path) -> Path:
    """Return the folder for the log and the process record of a node."""
    require_posix("running node processes")
    return folder if os.access(folder, os.W_OK, effective_ids=True) else data_folder(folder)


class NodeProcess:
    """One node as a child of this process."""

    def __init__(
        self,
        folder: Path,
        *,
        detached: bool = False,
        program: ModuleType = node_process,
        arguments: Sequence[str] | None = None,
    ) -> None:
        """Prepare to run a program's `main` with some arguments: by default, the node of the folder."""
        self.folder = folder
        self.name: str = folder.name
        self._place = _writable_place(folder)
        self._detached = detached
        self._program = program
        self._arguments = [str(folder)] if arguments is None else list(arguments)
        self._process: subprocess.Popen[bytes] | ForkedProcess | None = None
        self._log_start = 0

    @property
    def pid(self) -> int:
        """Return the id of the process; 0 if it was never started."""
        return self._process.pid if self._process is not None else 0

    @property
    def is_running(self) -> bool:
        """Return whether the process runs."""
        return self._process is not None and self._process.poll() is None

    @property
    def exit_code(self) -> int | None:
        """Return the exit code; None while the process runs."""
        return self._process.poll() if self._process is not None else None

    def how_it_ended(self) -> str:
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
        """Return whether the log has this event among its first lines since `start`."""
        with (self._place / LOG_FILE).open("rb") as file:
            file.seek(self._log_start)
            return f'"{event}"'.encode() in file.read(LAST_LINES_BYTES)

    def start(self, *, may_fork: bool = True) -> None:
        """Start the process; unless it is detached, it ends when this process does."""
        if read_record(self.folder) is not None:
            raise ConfigurationError(f"the node in {self.folder} is already running")
        prepare_data_folder(self._place)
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
        """Start a new interpreter, in its own session so that Ctrl-C in the terminal reaches only this process."""
        parent = [] if self._detached else ["--parent", str(os.getpid())]
        return subprocess.Popen(
            [sys.executable, "-m", self._program.__name__, *parent, *self._arguments],
            stdin=subprocess.DEVNULL,
            stdout=subprocess.DEVNULL,
            stderr=log,
            start_new_session=True,
        )

    def signal(self, number: int) -> None:
        """Send a signal if the process runs."""
        if self._process is not None and self.is_running:
            self._process.send_signal(number)

    def wait(self, timeout: float) -> bool:
        """Wait for the end of the process and return whether it ended in time."""
        if self._process is not None:
            try:
                self._process.wait(timeout)
            except subprocess.TimeoutExpired:
                return False
            (self._place / PID_FILE).unlink(missing_ok=True)
        return True


class LocalCluster:
    """All nodes of a testnet as children of this process. Use it as a context manager, which starts and stops them."""

    def __init__(self, directory: Path, processes: Sequence[NodeProcess] | None = None) -> None:
        """Prepare to start the given processes, or by default one per node."""
        self.directory = directory
        chosen = processes if processes is not None else [NodeProcess(folder) for folder in node_folders(directory)]
        self.nodes: dict[str, NodeProcess] = {process.name: process for process in chosen}

    def __enter__(self) -> "LocalCluster":
        for node in self.nodes.values():
            node.start()
        return self

    def __exit__(self, *_: object) -> None:
        self.stop()

    @property
    def pids(self) -> list[int]:
        """List the ids of the nodes' processes."""
        return [node.pid for node in self.nodes.values()]

    def stop(self) -> None:
        """Stop all nodes."""
        stop_nodes(self.nodes.values())


@contextmanager
def temporary_testnet(purpose: str, directory: Path | None = None, **settings: Any) -> Iterator[Path]:
    """Yield the folder of a new cluster with free ports, and remove it; `settings` are fields of `NewCluster`."""
    with tempfile.TemporaryDirectory(prefix=f"bftkit-{purpose}-", dir=directory) as folder:
        net = Path(folder) / "net"
        write_testnet(net, NewCluster(base_port=0, **settings))
        yield net


def stop_nodes(nodes: Collection[NodeProcess]) -> None:
    """Stop nodes at the same time, and kill those that have not stopped within `STOP_TIMEOUT_S`."""
    for node in nodes:
        node.signal(signal.SIGTERM)
    deadline = time.monotonic() + STOP_TIMEOUT_S
    for node in nodes:
        if not node.wait(max(0.1, deadline - time.monotonic())):
            node.signal(signal.SIGKILL)
            node.wait(STOP_TIMEOUT_S)


def stop_recorded(directory: Path, *, kill: bool = False) -> list[str]:
    """Stop the nodes of a folder that `bftkit up` started, and return their names; ConfigurationError without any node.

    Folders are found by their process record: a member that was removed from the cluster has no configuration any more,
    but may still run. With `kill` the nodes get SIGKILL at once, and no time to stop in order.
    """
    folders = [directory, *sorted(path for path in directory.glob("*") if path.is_dir())]
    running = [(folder, record) for folder in folders if (record := read_record(folder))]
    if not running:
        node_folders(directory)
    for _, record in running:
        record.signal(signal.SIGKILL if kill else signal.SIGTERM)
    deadline = time.monotonic() + STOP_TIMEOUT_S
    for folder, record in running:
        while record.is_alive and time.monotonic() < deadline:
            time.sleep(0.02)
        record.signal(signal.SIGKILL)
        (_writable_place(folder) / PID_FILE).unlink(missing_ok=True)
    return [folder.name for folder, _ in running]
