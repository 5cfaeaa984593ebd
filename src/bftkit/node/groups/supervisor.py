"""Run a machine's groups in worker processes, restart workers that exit, and report their status (decision 0080)."""

import logging
import os
import signal
import socket
import subprocess
import sys
from contextlib import suppress
from pathlib import Path
from typing import Self

import anyio
import msgspec
from anyio.abc import TaskStatus

from bftkit.errors import ConfigurationError, NotReady, TemporaryProblem
from bftkit.host.config.loader import NodeConfig, group_config, load_node_config
from bftkit.host.embedding.lifetime import BackgroundNode
from bftkit.host.log_lines import log_event
from bftkit.host.platform import cores, require_posix
from bftkit.host.systemd import watchdog_s
from bftkit.node.from_files import is_placed
from bftkit.node.groups.messages import GroupState, WorkerLog, WorkerReport, WorkerRequest
from bftkit.node.monitoring.http import MonitoringServer
from bftkit.node.monitoring.metrics import LIVE
from bftkit.node.signature_process import LENGTH_BYTES
from bftkit.plugins import load_engines

ANSWER_S = 2.0
"""Time to wait for a worker's report before marking the worker's groups as silent."""
SILENT_S = 60.0
"""Time after which an unresponsive worker is killed.

If a systemd watchdog period is configured, that period is used instead.
"""
POLL_S = 0.1
"""Polling interval while waiting for groups to start or become ready."""
STOP_S = 20.0
"""Grace period for a worker to stop before it is killed."""
MIN_BACKOFF_S, MAX_BACKOFF_S = 0.25, 16.0

_LOGGER = logging.getLogger("bftkit.process")
_decode = msgspec.msgpack.Decoder(WorkerReport | WorkerLog).decode


class RestartBackoff:
    """Exponential backoff between restarts.

    The delay is reset once a restart has lasted longer than `MAX_BACKOFF_S`.
    """

    def __init__(self) -> None:
        self._pause_s = self._started_s = 0.0

    def next_s(self) -> float:
        """Return the delay before the next restart, in seconds."""
        has_lasted = anyio.current_time() > self._started_s + MAX_BACKOFF_S or not self._pause_s
        self._pause_s = MIN_BACKOFF_S if has_lasted else min(2 * self._pause_s, MAX_BACKOFF_S)
        self._started_s = anyio.current_time() + self._pause_s
        return self._pause_s


class _WorkerProcess:
    """Supervises one worker process across restarts."""

    def __init__(self, config: NodeConfig, groups: list[int]) -> None:
        self._config, self._groups = config, groups
        self.pid = 0
        self._present = [group for group in groups if is_placed(group_config(config, group))]
        """The groups that this machine was a member of at the last report."""
        self._silent_s = 0.0
        self._is_watched = False
        """Whether to kill the worker if it hangs.

        This is false during startup, because loading a large state can block the worker for a long time.
        """
        self._socket: socket.socket | None = None
        self._asked: dict[WorkerRequest, anyio.Event] = {}
        self._reports: dict[WorkerRequest, WorkerReport] = {}
        self._without_report = GroupState("starting", "its worker is starting", 0)

    async def run(self) -> None:
        """Run the worker process, restarting it whenever it exits.

        Cancelling this task stops the process.
        """
        pause = RestartBackoff()
        while True:
            try:
                code = await self._run_once()
                problem = f"exited with {'signal' if code < 0 else 'exit code'} {abs(code)}"
            except OSError as error:
                problem = f"cannot be started: {error}"
            self._without_report, pause_s = GroupState("failed", f"its worker {problem}", 0), pause.next_s()
            text = f"the worker for groups {self._groups} {problem}; restarting in {pause_s:g} s"
            log_event(_LOGGER, logging.ERROR, self._config.node.name, "worker_ended", text, groups=self._groups)
            await anyio.sleep(pause_s)

    async def watch(self) -> None:
        """Kill the worker process whenever its event loop hangs.

        The `run` task then starts a replacement. This task runs until cancelled.
        """
        limit_s = usual_s = watchdog_s() or SILENT_S
        while True:
            await anyio.sleep(usual_s / 10)
            states = (await self.report(WorkerRequest.STATES)).groups.values()
            if WorkerRequest.STATES not in self._asked:
                limit_s = limit_s if any(state.problem for state in states) else usual_s
                continue
            self._silent_s += usual_s / 10 + ANSWER_S  # not elapsed time: the machine may have been suspended
            if self._is_watched and self._silent_s >= limit_s:
                text = f"the worker for groups {self._groups} has not answered for {limit_s:g} s; killing it"
                log_event(_LOGGER, logging.ERROR, self._config.node.name, "worker_silent", text, groups=self._groups)
                os.kill(self.pid, signal.SIGKILL)
                # Double the limit: the new process may replay the same slow command and must be able to finish it.
                self._is_watched, limit_s = False, 2 * limit_s

    async def _run_once(self) -> int:
        own, other = socket.socketpair()
        with own, other:
            process, received = self._spawn(other), bytearray()
            self.pid, self._socket = process.pid, own
            try:
                await self._read(own, received)
            finally:
                with anyio.move_on_after(STOP_S, shield=True):
                    process.terminate()
                    await self._read(own, received)
                self.pid, self._socket, self._is_watched = 0, None, False
                self._reports.clear()
                while self._asked:
                    self._asked.popitem()[1].set()
                process.kill()
                with anyio.CancelScope(shield=True):
                    code = await anyio.to_thread.run_sync(process.wait)
        return code

    def _spawn(self, other: socket.socket) -> "subprocess.Popen[bytes]":
        """Spawn the worker from the current thread.

        The kernel kills the worker when the spawning thread exits, and trio would spawn it from a short-lived thread.
        """
        arguments = map(str, (os.getpid(), other.fileno(), self._config.path, *self._groups))
        process = subprocess.Popen(
            # Without -P, a file such as queue.py in the working directory would replace a module that bftkit needs.
            [sys.executable, "-P", "-m", "bftkit.node.groups.worker", *arguments],
            stdin=subprocess.DEVNULL,
            pass_fds=[other.fileno()],
            # The worker imports the application from where this program would.
            env=os.environ | {"PYTHONPATH": os.pathsep.join(filter(None, sys.path))},
            process_group=0,  # Ctrl-C in a terminal must reach it only through its supervisor
        )
        other.close()
        name, text = self._config.node.name, f"process {process.pid} is running groups {self._groups}"
        log_event(_LOGGER, logging.INFO, name, "worker_started", text, pid=process.pid, groups=self._groups)
        return process

    async def _read(self, own: socket.socket, received: bytearray) -> None:
        """Handle messages from the worker until it exits."""
        with suppress(ConnectionError):
            while True:
                await anyio.wait_readable(own)
                if not (data := own.recv(1 << 16)):
                    return
                received += data
                while len(received) >= (end := LENGTH_BYTES + int.from_bytes(received[:LENGTH_BYTES])):
                    self._take(_decode(received[LENGTH_BYTES:end]))
                    del received[:end]

    def _take(self, message: WorkerReport | WorkerLog) -> None:
        if isinstance(message, WorkerLog):
            record = logging.makeLogRecord(message.attributes)
            if (logger := logging.getLogger(record.name)).isEnabledFor(record.levelno):
                logger.handle(record)
        elif message.request in self._asked:
            self._reports[message.request], self._present = message, list(message.groups)
            self._without_report = GroupState("silent", "its worker is not responding", self.pid)
            self._silent_s = 0
            self._is_watched = all(state.mode != "starting" for state in message.groups.values())
            self._asked.pop(message.request).set()

    async def report(self, request: WorkerRequest) -> WorkerReport:
        """Return the worker's report, or a placeholder if the worker does not respond.

        Concurrent callers share a single request.
        """
        with anyio.move_on_after(ANSWER_S), suppress(ConnectionError):
            if self._socket is not None:
                if request not in self._asked:
                    self._socket.send(bytes([request]))
                    self._asked[request] = anyio.Event()
                await self._asked[request].wait()
                if request in self._reports:
                    return self._reports[request]
        return WorkerReport(request, dict.fromkeys(self._present, self._without_report), {})


class ShardedNode(BackgroundNode):
    """Runs one machine's groups in a sharded cluster: ``async with ShardedNode.open("net/n0") as node``.

    The groups run in worker processes, which import the application named in the genesis file. Use a `Client` to call
    the application. Workers forward their log records to this program's loggers, with an added `group` attribute.

    Entering the context waits until each group is listening or has failed. If all groups fail, it raises
    ConfigurationError, or TemporaryProblem if a retry may succeed.
    """

    def __init__(self, path: str | Path) -> None:
        """Load the machine's configuration.

        Args:
            path: The configuration file, or the directory that contains it.

        Raises:
            ConfigurationError: The configuration is invalid, or the cluster is not sharded.
        """
        require_posix("a sharded node")
        config = self._config = load_node_config(path, load_engines())
        if not config.genesis.groups:
            raise ConfigurationError(
                f"the cluster is not sharded: {config.node.genesis} has no [[groups]]; use Node.open instead"
            )
        super().__init__(config.node.name, self._run)
        self._stopped = anyio.Event()
        self._workers = [_WorkerProcess(config, groups) for groups in groups_of_workers(config, cores())]

    @classmethod
    def open(cls, path: str | Path) -> Self:
        """Create a sharded node from its configuration files.

        Args:
            path: The configuration file, or the directory that contains it.

        Returns:
            The node, not yet running. Start it with ``async with``.

        Raises:
            ConfigurationError: The configuration is invalid, or the cluster is not sharded.
        """
        return cls(path)

    async def _run(self, *, task_status: TaskStatus[None]) -> None:
        try:
            async with anyio.create_task_group() as tasks:
                if address := self._config.metrics.address:
                    server = MonitoringServer(address, self.metrics, self._why_not_live, self.why_not_ready, self.name)
                    await tasks.start(server.run)
                for worker in self._workers:
                    tasks.start_soon(worker.run)
                    tasks.start_soon(worker.watch)
                while True:
                    states = await self.status()
                    if "starting" not in (modes := {state.mode for state in states.values()}) or self._stopped.is_set():
                        break
                    await anyio.sleep(POLL_S)
                if modes == {"failed"}:
                    is_final = all(state.has_invalid_files for state in states.values())
                    kind = ConfigurationError if is_final else TemporaryProblem
                    raise kind(f"cannot start any group: {_problems(states)}")
                task_status.started()
                await self._stopped.wait()
                tasks.cancel_scope.cancel()
        except ExceptionGroup as errors:
            raise errors.exceptions[0] from None

    async def status(self) -> dict[int, GroupState]:
        """Collect the status of all groups, waiting at most two seconds for the workers.

        Returns:
            The state of each group that this machine is a member of, by group number.

        Raises:
            NotReady: The node is not running.
        """
        return dict(sorted((await self._report(WorkerRequest.STATES)).groups.items()))

    async def ready(self) -> None:
        """Wait until this machine has caught up in all its groups and every group can decide.

        Raises:
            NotReady: The node is not running.
        """
        while True:
            if not await self.why_not_ready():
                return
            await anyio.sleep(POLL_S)

    async def run_until_stopped(self) -> None:
        """Wait until the node has stopped or failed.

        After a failure, `close` raises the error.
        """
        if self._task is not None:
            await self._task.ended.wait()

    def stop(self) -> None:
        """Ask all groups to transfer leadership and stop.

        Use `run_until_stopped` to wait for the workers.
        """
        self._stopped.set()

    async def reload(self) -> None:
        """Make the workers reload `log_level` and `[peers]` from the configuration file.

        Raises:
            NotReady: The node is not running.
        """
        await self._report(WorkerRequest.RELOAD)

    async def metrics(self) -> bytes:
        """Collect the metrics of all groups and workers.

        Returns:
            The metrics in the Prometheus text format.

        Raises:
            NotReady: The node is not running.
        """
        from bftkit.node.monitoring.collector import page_of_groups

        report, cluster = await self._report(WorkerRequest.METRICS), self._config.genesis.cluster.id
        nodes = {
            (cluster, str(group), self.name): report.metrics.get(group) or {LIVE.name: {(): 0}}
            for group in report.groups
        }
        return page_of_groups(nodes, {number: each.pid for number, each in enumerate(self._workers) if each.pid})

    async def _report(self, request: WorkerRequest) -> WorkerReport:
        if self._task is None or self._home is None or self._task.ended.is_set():
            raise NotReady("the node is not running")
        self._home.require()
        whole = WorkerReport(request, {}, {})

        async def add(worker: _WorkerProcess) -> None:
            report = await worker.report(request)
            whole.groups.update(report.groups)
            whole.metrics.update(report.metrics)

        async with anyio.create_task_group() as tasks:
            for worker in self._workers:
                tasks.start_soon(add, worker)
        return whole

    async def _why_not_live(self) -> str:
        states = await self.status()
        return _problems({group: each for group, each in states.items() if each.mode in ("frozen", "silent")})

    async def why_not_ready(self) -> str:
        """Explain why the node is not ready.

        Returns:
            The problems of all groups, or an empty string if every group can serve requests.

        Raises:
            NotReady: The node is not running.
        """
        return _problems(await self.status())


def groups_of_workers(config: NodeConfig, cores: int) -> list[list[int]]:
    """Assign all groups to workers round-robin, starting with the groups that this machine is a member of."""
    groups = range(len(config.genesis.groups))
    in_turn = sorted(groups, key=lambda group: not is_placed(group_config(config, group)))
    count = min(len(groups), cores if config.runtime.workers == "auto" else max(1, config.runtime.workers))
    return [sorted(in_turn[first::count]) for first in range(count)]


def _problems(states: dict[int, GroupState]) -> str:
    return "; ".join(f"group {group}: {state.problem}" for group, state in states.items() if state.problem)
