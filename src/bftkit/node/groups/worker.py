"""A worker process that runs the nodes for several groups on one event loop.

The supervisor starts the worker as ``python -m bftkit.node.groups.worker PARENT DESCRIPTOR FILE GROUP...`` and receives
its reports. Each node listens on its own ports.
"""

import logging
import os
import signal
import socket
import sys
import threading
from collections.abc import Sequence
from contextlib import suppress
from contextvars import ContextVar
from pathlib import Path
from queue import SimpleQueue

import anyio
import msgspec

from bftkit.client.admin_messages import OfferEpochs
from bftkit.core.epoch import EpochConfig
from bftkit.core.statement import PrivateKey
from bftkit.errors import NotReady
from bftkit.host.clock import SystemClock
from bftkit.host.config.loader import NodeConfig, group_config, load_node_config
from bftkit.host.log_lines import defect_in, log_event
from bftkit.host.platform import die_with_parent
from bftkit.node.from_files import is_placed, parts_of
from bftkit.node.groups.arrival import GroupPlacement
from bftkit.node.groups.messages import GroupState, WorkerLog, WorkerReport, WorkerRequest
from bftkit.node.groups.supervisor import RestartBackoff
from bftkit.node.health.exit_codes import INVALID_FILES, exit_code, start_error
from bftkit.node.load_application import load_application
from bftkit.node.node import Node
from bftkit.node.process import (
    armed_failpoints,
    freeze_heap,
    log_refusal,
    propose_changes,
    reloaded_settings,
    run_loop,
    tune_process,
)
from bftkit.node.safety.data_dir import client_limit
from bftkit.node.signature_process import with_length
from bftkit.plugins import load_engines

MAX_QUEUED_RECORDS = 10_000
"""Maximum number of log records queued for the supervisor.

Additional records are dropped.
"""

_LOGGER = logging.getLogger("bftkit.process")
_group: ContextVar[int | None] = ContextVar("bftkit_group", default=None)


class _Supervisor(logging.Handler):
    """Sends log records and reports from a thread, so that a blocked supervisor cannot stall the groups."""

    def __init__(self, descriptor: int) -> None:
        super().__init__()
        self.socket = socket.socket(fileno=descriptor)
        self.socket.set_inheritable(False)
        self._waiting = SimpleQueue[bytes]()
        self._thread = threading.Thread(target=self._write, name="bftkit reports", daemon=True)
        self._thread.start()

    def send(self, message: WorkerLog | WorkerReport) -> None:
        self._waiting.put(with_length(message))

    def emit(self, record: logging.LogRecord) -> None:
        if self._waiting.qsize() >= MAX_QUEUED_RECORDS:
            return
        try:
            self.format(record)  # sets `message` and `exc_text`
            attributes = vars(record) | {"msg": record.message, "args": (), "exc_info": None}
            if (group := _group.get()) is not None:
                attributes |= {"group": group, "msg": f"group {group}: {record.message}"}
            self.send(WorkerLog(msgspec.to_builtins(attributes, enc_hook=str)))
        except Exception:  # a logging error must not change the result of a command
            self.handleError(record)

    def close(self) -> None:
        self._waiting.put(b"")
        self._thread.join()
        self.socket.detach()  # the supervisor detects the process's exit when the socket closes
        super().close()

    def _write(self) -> None:
        with suppress(ConnectionError):  # the supervisor has ended, which ends this process as well
            while data := self._waiting.get():
                self.socket.sendall(data)


class _Worker:
    """Runs the groups assigned to this worker process."""

    def __init__(self, machine: NodeConfig, groups: Sequence[int], supervisor: _Supervisor) -> None:
        self._machine, self._groups, self._supervisor = machine, groups, supervisor
        self._arm = armed_failpoints(machine)
        self._nodes: dict[int, Node] = {}
        self._failures: dict[int, GroupState] = {}

    async def run(self) -> None:
        """Run the groups until SIGTERM arrives or the supervisor exits, then shut them down gracefully."""
        with anyio.open_signal_receiver(signal.SIGTERM) as signals:
            async with anyio.create_task_group() as tasks:
                for group in self._groups:
                    tasks.start_soon(self._keep_group, group)
                tasks.start_soon(self._report)
                await anext(signals)
                tasks.cancel_scope.cancel()
                for node in self._nodes.values():
                    node.stop()

    async def _keep_group(self, group: int) -> None:
        """Run a node whenever this machine belongs to the group, restarting the node after failures."""
        _group.set(group)
        pause = RestartBackoff()
        while True:
            try:
                placement = GroupPlacement(group_config(self._machine, group))
                await placement.wait_until_placed(lambda: self._failures.pop(group, None))
                await anyio.lowlevel.checkpoint_if_cancelled()
                with anyio.CancelScope(shield=True):  # `run` stops the node, which then hands over its leadership
                    await self._run_node(group, placement)
                await anyio.lowlevel.checkpoint()
            except Exception as error:
                while isinstance(error, ExceptionGroup):
                    error = error.exceptions[0]
                is_invalid, pause_s = exit_code(start_error(error)) == INVALID_FILES, pause.next_s()
                self._failures[group] = GroupState("failed", str(error), os.getpid(), is_invalid)
                text, kind = f"restarting in {pause_s:g} s: {error}", type(error).__name__
                log_event(
                    _LOGGER, logging.ERROR, self._machine.node.name, "group_failed", text, defect_in(error), kind=kind
                )
                with anyio.move_on_after(pause_s):
                    await self._wait_until_dismissed(group)

    async def _wait_until_dismissed(self, group: int) -> None:
        """Wait until a failed group moves to other machines, so that this machine can become ready again."""
        try:
            if is_placed(config := group_config(self._machine, group)):
                await GroupPlacement(config).wait_until_dismissed()
                return
        except Exception as error:  # usually the error that stopped the node, such as a port in use
            _LOGGER.debug("cannot listen for operators: %r", error)
        await anyio.sleep_forever()

    async def _run_node(self, group: int, placement: GroupPlacement) -> None:
        def on_offer(offer: OfferEpochs, is_own: bool) -> None:
            if placement.dismisses(offer, node.runtime.settings.epoch, is_own=is_own):
                node.stop()
                raise NotReady("the node is stopping: try again later")

        def on_epoch(epoch: EpochConfig, key: PrivateKey) -> None:
            placement.on_entered(loaded.first_genesis, node.runtime.replica.transitions)
            loaded.on_epoch(epoch, key)

        config, sharing = group_config(self._machine, group), len(self._groups)
        # The clients of one group must not use up the file descriptors of the others.
        clients = max(1, client_limit(sharing * config.runtime.max_clients) // sharing)
        config = msgspec.structs.replace(config, runtime=msgspec.structs.replace(config.runtime, max_clients=clients))
        loaded = parts_of(config, SystemClock())
        # Groups that share an event loop run commands and syncs in threads, so that one cannot stall the others.
        parts = msgspec.structs.replace(loaded, may_block=sharing == 1, on_offer=on_offer, on_epoch=on_epoch)
        node = Node(self._arm(parts), load_application(config.genesis.cluster.application, Path(config.node.data)))
        self._nodes[group], has_run = node, False
        try:
            async with node, anyio.create_task_group() as tasks:
                if node.runtime.awaited_signer:  # `run` has ended the wait
                    return
                self._failures.pop(group, None)
                has_run = True
                # Without an operator's key these tasks only warn of edits in a file that all groups share.
                if config.keys.operator or group == next(iter(self._nodes)):
                    propose_changes(tasks, node, config)
                await node.run_until_stopped()
                tasks.cancel_scope.cancel()
        finally:
            del self._nodes[group]
            if has_run:
                placement.on_stopped(parts.first_genesis, node.runtime.replica)

    async def _report(self) -> None:
        with suppress(ConnectionError):
            while True:
                await anyio.wait_readable(self._supervisor.socket)
                if not (data := self._supervisor.socket.recv(1)):
                    break
                if (request := WorkerRequest(data[0])) is WorkerRequest.RELOAD:
                    await self._reload()
                states = {group: self._state(group) for group in (*self._nodes, *self._failures)}
                measured = self._nodes if request is WorkerRequest.METRICS else {}
                metrics = {group: node.runtime.metrics.request().result() for group, node in measured.items()}
                self._supervisor.send(WorkerReport(request, states, metrics))
        signal.raise_signal(signal.SIGTERM)

    async def _reload(self) -> None:
        if isinstance(new := await reloaded_settings(self._machine.node.name, Path(self._machine.path)), NodeConfig):
            self._machine = msgspec.structs.replace(self._machine, peers=new.peers)
            for group, node in self._nodes.items():
                node.runtime.use_peers(group_config(self._machine, group).peers)

    def _state(self, group: int) -> GroupState:
        if group in self._failures:
            return self._failures[group]
        runtime = self._nodes[group].runtime
        if not runtime.is_running:
            return GroupState("starting", runtime.awaited_signer or "it is starting", os.getpid())
        frozen = runtime.why_not_live()
        return GroupState("frozen" if frozen else "running", frozen or runtime.why_not_ready(), os.getpid())


def main(parent: str, descriptor: str, path: str, *groups: str) -> int:
    """Run the given groups with the configuration at `path`, and return the exit code."""
    die_with_parent(int(parent))
    signal.signal(signal.SIGHUP, signal.SIG_IGN)  # the supervisor asks for a reload
    supervisor = _Supervisor(int(descriptor))
    logging.getLogger().addHandler(supervisor)
    try:
        machine = load_node_config(path, load_engines())
        worker = _Worker(machine, list(map(int, groups)), supervisor)
        tune_process(machine, len(groups))
        freeze_heap()  # before creating nodes, which must remain collectable
        run_loop(machine, worker.run)
    except Exception as error:
        return log_refusal(error)
    return 0


if __name__ == "__main__":
    raise SystemExit(main(*sys.argv[1:]))
