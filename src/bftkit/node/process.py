"""Run one node as a process: load its application, handle signals, write log records as lines, return an exit code.

`bftkit up` starts ``python -m bftkit.node.process net/n0``, which does not import the command line interface.
"""

import ctypes
import gc
import importlib
import importlib.util
import logging
import os
import platform
import signal
import sys
from collections.abc import Awaitable, Callable, Sequence
from contextlib import suppress
from functools import partial
from pathlib import Path
from typing import TypeVar

import anyio
import anyio.abc
import msgspec

from bftkit.clock import Clock
from bftkit.config.loader import NodeConfig, load_genesis, load_node_config
from bftkit.config.observer_file import is_observer, load_observer_file
from bftkit.errors import (
    ConfigurationError,
    CorruptLog,
    DiskRolledBack,
    NotReady,
    StateDiverged,
    StorageError,
    StorageFull,
    UnsupportedFormat,
)
from bftkit.execution.state_machine import StateMachine
from bftkit.execution.user_code import run_near_fixed_depth
from bftkit.failpoints.failpoints import VARIABLE, parse_failpoints
from bftkit.failpoints.storage import FailpointStorage
from bftkit.node.components import CustomizeComponents, NodeComponents
from bftkit.node.from_files import node_parts
from bftkit.node.frontend.client_listener import ClientListener
from bftkit.node.load_application import load_application
from bftkit.node.monitoring.readiness import report_readiness, report_ready
from bftkit.node.node import Node
from bftkit.node.reconfig.config_watch import watch_genesis_file
from bftkit.node.reconfig.proposer import Proposer, keep_policy
from bftkit.node.reconfig.schedule import keep_schedule
from bftkit.node.safety.data_folder import prepare_data_folder, raise_open_files
from bftkit.observability.log_lines import JsonLines, defect_in, log_event, log_to_stderr
from bftkit.plugins import load_engines, load_policy
from bftkit.storage.existing import check_folder

T = TypeVar("T")

PR_SET_PDEATHSIG = 1
"""From linux/prctl.h: sets the signal that this process gets when its parent dies."""
M_ARENA_MAX = -8
"""From glibc's malloc.h: sets the number of heaps that threads allocate from."""

GC_THRESHOLD = 50_000
"""New objects between two garbage collections: the objects that a node creates in its loops have no cycles."""
SWITCH_INTERVAL_S = 0.0005
"""Longest time for which the thread of the state machine may hold the interpreter lock. The replica loop releases the
lock at each read, write and sync; with Python's default of 5 ms it would then wait for most of a batch's latency."""

_LOGGER = logging.getLogger("bftkit.process")


def run_node(path: str | Path, *, adapt: CustomizeComponents | None = None, clock: Clock | None = None) -> int:
    """Run the node in a folder until SIGTERM or SIGINT; return the exit code of its process.

    Raises the reason if the node cannot start. The node itself logs a later failure. The level of the root logger
    becomes that of the node's configuration.

    `adapt` and `clock` are those of `Node.open`. Failpoints from the environment wrap the adapted components.
    """
    parse_failpoints(os.environ.get(VARIABLE, ""))  # for its error, also where only workers use them
    if is_observer(Path(path)):
        if adapt is not None or clock is not None:
            raise ConfigurationError("`adapt` and `clock` are for members, and this is an observer")
        return _run_observer(Path(path))
    config = load_node_config(path, load_engines())
    if config.genesis.groups:
        if adapt is not None or clock is not None:
            raise ConfigurationError("`adapt` and `clock` cannot reach worker processes: use Node.open with `group`")
        logging.getLogger().setLevel(config.node.log_level.upper())
        anyio.run(_supervise, config)
        return 0
    check_folder(config.node.data)  # before the application, which may write there
    application = load_application(config.genesis.cluster.application, Path(config.node.data))
    arm = armed_failpoints(config)
    tune_process(config)

    def make_parts() -> NodeComponents:
        # This process has no other work than the node.
        parts = msgspec.structs.replace(node_parts(config.path, clock), may_block=True)
        return arm(parts if adapt is None else adapt(parts))

    failure = run_loop(config, partial(_serve, config, application, make_parts))
    return 0 if failure is None else exit_code(failure)


def armed_failpoints(config: NodeConfig) -> CustomizeComponents:
    """Return what adds the failpoints of the environment to a node. Call it before a log level can hide its warning."""
    text = os.environ.get(VARIABLE, "")
    if not (failpoints := parse_failpoints(text)):
        return lambda parts: parts
    log_event(_LOGGER, logging.WARNING, config.node.name, "failpoints", f"failpoints are armed: {text}", armed=text)

    def arm(parts: NodeComponents) -> NodeComponents:
        storage = FailpointStorage(parts.storage, failpoints.hit)
        audit = msgspec.structs.replace(parts.audit, storage=FailpointStorage(parts.audit.storage, failpoints.hit))
        return msgspec.structs.replace(parts, storage=storage, audit=audit, hit=failpoints.hit)

    return arm


def tune_process(config: NodeConfig, nodes: int = 1) -> None:
    """Set up the interpreter, the limit of open files and the log level, before the nodes of this process are made."""
    _tune(nodes * config.runtime.max_clients, config.node.log_level)


def _tune(clients: int, log_level: str) -> None:
    sys.setswitchinterval(SWITCH_INTERVAL_S)
    _use_one_heap()
    raise_open_files(clients)
    logging.getLogger().setLevel(log_level.upper())


def freeze_heap() -> None:
    """Exclude all objects so far from later garbage collections: they live as long as the process."""
    gc.collect()
    gc.freeze()
    gc.set_threshold(GC_THRESHOLD, 50, 50)


def run_loop(config: NodeConfig, function: Callable[[], Awaitable[T]]) -> T:
    """Run an async function in the event loop that a node's settings choose."""
    options = {"use_uvloop": _use_uvloop(config)}
    return run_near_fixed_depth(lambda: anyio.run(function, backend_options=options))


def propose_changes(tasks: anyio.abc.TaskGroup, node: Node, config: NodeConfig) -> None:
    """Start the tasks that propose what the genesis file and the policy of a running node call for."""
    genesis, has_key = Path(config.node.genesis), bool(config.keys.operator)
    proposer = Proposer(node.runtime.changes, node.runtime.audit, has_key=has_key)
    tasks.start_soon(watch_genesis_file, genesis, proposer.propose_edit)
    tasks.start_soon(keep_schedule, genesis, proposer)
    if config.policy.use:
        tasks.start_soon(keep_policy, proposer, load_policy(config.policy.use), config.policy.options)


async def _supervise(config: NodeConfig) -> None:
    """Run the groups of a machine until a signal; raises the reason if none can start."""
    from bftkit.node.groups.supervisor import ShardedNode

    try:
        async with anyio.create_task_group() as tasks:
            with anyio.CancelScope() as running:
                await tasks.start(_watch_signals, config.node.name, running.cancel)
                async with ShardedNode.open(config.path) as node:
                    groups = list(await node.status())
                    text = f"listens for the groups {groups}"
                    log_event(_LOGGER, logging.INFO, node.name, "listening", text, pid=os.getpid(), groups=groups)
                    await node.ready()
                    report_ready(node.name)
                    await node.run_until_stopped()
            tasks.cancel_scope.cancel()
    except ExceptionGroup as errors:
        raise errors.exceptions[0] from None


def _run_observer(path: Path) -> int:
    own = load_observer_file(path).observer
    prepare_data_folder(Path(own.data))
    application = load_application(load_genesis(own.genesis, load_engines()).cluster.application, Path(own.data))
    _tune(own.max_clients, own.log_level)
    options = {"use_uvloop": importlib.util.find_spec("uvloop") is not None}
    return run_near_fixed_depth(lambda: anyio.run(_observe, path, application, backend_options=options))


async def _observe(path: Path, application: StateMachine) -> int:
    """Run an observer until a signal, and return the exit code; raises the reason if it cannot start."""
    from bftkit.node.observing.node import ObserverNode

    node, has_started = ObserverNode(path, application, may_block=True), False
    try:
        async with anyio.create_task_group() as tasks:
            await tasks.start(_watch_signals, node.name, node.stop)
            async with node:
                has_started, text = True, f"listens for clients and observers at {node.address}"
                freeze_heap()
                log_event(_LOGGER, logging.INFO, node.name, "listening", text, pid=os.getpid(), clients=node.address)
                with suppress(NotReady):  # it has stopped, and logs why
                    await node.ready()
                    report_ready(node.name)
                await node.run_until_stopped()
            tasks.cancel_scope.cancel()
    except ExceptionGroup as errors:
        if not has_started:
            raise _refusal(errors.exceptions[0]) from None
        return exit_code(errors.exceptions[0])
    return 0


def _use_one_heap() -> None:
    """Let all threads share one heap. glibc keeps one for each, and each would grow to the largest commit."""
    if platform.libc_ver()[0] == "glibc":
        ctypes.CDLL(None).mallopt(M_ARENA_MAX, 1)


def _use_uvloop(config: NodeConfig) -> bool:
    return config.runtime.uvloop and importlib.util.find_spec("uvloop") is not None


async def _serve(
    config: NodeConfig, application: StateMachine, make_parts: Callable[[], NodeComponents]
) -> Exception | None:
    """Run a node; return why it has failed, or None. Raises the reason if it cannot start."""
    parts = make_parts()
    node = Node(parts, application)
    failure: Exception | None = None
    started = False
    async with anyio.create_task_group() as tasks:
        try:
            # Handle signals before the start, which may take long: it executes the log again.
            await tasks.start(_watch_signals, node.name, node.stop)
            is_listening = anyio.Event()
            tasks.start_soon(report_readiness, node, is_listening)
            async with node:
                started = True
                propose_changes(tasks, node, config)
                freeze_heap()
                _log_listening(node, parts.port)
                is_listening.set()
                await node.run_until_stopped()
        except Exception as error:
            # Raise it only after the task group has ended, which would wrap it in an exception group.
            failure = error
        tasks.cancel_scope.cancel()
    if failure is not None and not started:
        raise _refusal(failure)
    return failure


def _log_listening(node: Node, port: ClientListener | None) -> None:
    address, text = None, "takes the calls of its own program"
    if port is not None:
        address = port.address
        text = f"listens for clients at {address}" if port.is_open else f"waits until it can serve clients at {address}"
    engine = node.runtime.settings.spec.name
    log_event(_LOGGER, logging.INFO, node.name, "listening", text, pid=os.getpid(), engine=engine, clients=address)


def _refusal(error: Exception) -> Exception:
    """Return a start error as a ConfigurationError if the files on the disk are at fault, and not a full disk."""
    if not isinstance(error, StorageError) or isinstance(error, StorageFull):
        return error
    more = "; `bftkit wal inspect` says what the log holds" if isinstance(error, CorruptLog) else ""
    refusal = ConfigurationError(f"{error}{more}")
    refusal.__cause__ = error
    return refusal


async def _watch_signals(node: str, stop: Callable[[], None], *, task_status: anyio.abc.TaskStatus[None]) -> None:
    with anyio.open_signal_receiver(signal.SIGTERM, signal.SIGINT) as signals:
        task_status.started()
        async for number in signals:
            name = signal.Signals(number).name
            log_event(_LOGGER, logging.INFO, node, "stopping", f"stops because of {name}", signal=name)
            stop()


def exit_code(error: Exception) -> int:
    """Return the exit code: 2 for invalid files, 4 for a node that was frozen, and 1 for other failures."""
    if isinstance(error, ConfigurationError | UnsupportedFormat):
        return 2
    return 4 if isinstance(error, StateDiverged | DiskRolledBack) else 1


def log_refusal(error: Exception) -> int:
    """Log why a node cannot start, and return the exit code."""
    code = exit_code(error)
    fields = {"event": "refused" if code == 2 else "failed", "reason": str(error), "kind": type(error).__name__}
    _LOGGER.error("the node cannot start: %s", error, extra=fields, exc_info=defect_in(error))
    return code


def die_with_parent(parent: int) -> None:
    """Let the kernel kill this process when its parent (a process id) ends; Linux only."""
    if not sys.platform.startswith("linux"):
        return
    ctypes.CDLL(None, use_errno=True).prctl(PR_SET_PDEATHSIG, signal.SIGKILL)
    if os.getppid() != parent:
        # The parent has ended before the call.
        os._exit(1)


def main(arguments: Sequence[str]) -> int:
    """Run the node in a folder, `[--parent PID] FOLDER`; return the exit code."""
    arguments = list(arguments)
    if arguments[:1] == ["--parent"]:
        die_with_parent(int(arguments[1]))
        del arguments[:2]
    with log_to_stderr(JsonLines()):
        try:
            return run_node(arguments[0])
        except Exception as error:
            return log_refusal(error)


if __name__ == "__main__":
    raise SystemExit(main(sys.argv[1:]))
