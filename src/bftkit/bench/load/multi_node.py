"""Run several nodes of a testnet in one process, for clusters with more nodes than the machine has cores for.

``python -m bftkit.bench.load.multi_node [--parent PID] FOLDER...``. The nodes share only the event loop and the
interpreter. Each has its own folder, log and connections, even to the nodes in the same process.
"""

import logging
import signal
import sys
from collections.abc import Callable, Sequence
from importlib.util import find_spec
from pathlib import Path
from typing import Any

import anyio
import msgspec
from anyio.abc import TaskStatus

from bftkit.admin.processes.cluster import LocalCluster, NodeProcess, node_folders
from bftkit.core.engine import EngineSpec
from bftkit.host.config.loader import NodeConfig, load_node_config
from bftkit.host.log_lines import JsonLines, log_to_stderr
from bftkit.host.platform import allowed_cores, die_with_parent
from bftkit.node.components import CustomizeComponents
from bftkit.node.from_files import node_parts
from bftkit.node.load_application import load_application
from bftkit.node.node import Node
from bftkit.node.process import SWITCH_INTERVAL_S, freeze_heap, log_refusal, run_node
from bftkit.node.safety.data_folder import raise_open_files
from bftkit.plugins import load_engines

_LOGGER = logging.getLogger("bftkit.process")

FEWEST_PROCESSES = 4
"""Up to so many nodes have a process each on any machine, which keeps figures of small groups comparable."""

LONG_TIMEOUTS = {"view_timeout_ms": 10_000, "election_timeout_ms": 3_000}
"""Leader timeouts of nodes that share processes, by the names of the engines' options. With the default of 1 s, 16
nodes on two cores changed views all the time and committed nothing."""


def process_count(replicas: int) -> int:
    """Return the default number of processes for so many nodes on this machine."""
    return min(replicas, max(FEWEST_PROCESSES, 2 * allowed_cores()))


def long_timeouts(spec: EngineSpec) -> dict[str, Any]:
    """Return those of `LONG_TIMEOUTS` that an engine has."""
    known = {field.name for field in msgspec.structs.fields(spec.options_type)}
    return {name: timeout for name, timeout in LONG_TIMEOUTS.items() if name in known}


def host(folders: Sequence[Path]) -> NodeProcess:
    """Return one process for the nodes of some folders. A single node is started exactly as in production."""
    if len(folders) == 1:
        return NodeProcess(folders[0])
    return NodeProcess(folders[0], program=sys.modules[__name__], arguments=list(map(str, folders)))


def hosted_cluster(
    directory: Path, processes: int, host: Callable[[Sequence[Path]], NodeProcess] = host
) -> LocalCluster:
    """Return the nodes of a testnet, spread evenly over some processes."""
    folders = node_folders(directory)
    count = min(processes, len(folders))
    return LocalCluster(directory, [host(folders[first::count]) for first in range(count)])


def run_nodes(folders: Sequence[str], adapt: CustomizeComponents) -> None:
    """Run nodes until SIGTERM or SIGINT; raises the error of the first node that cannot start, or fails."""
    raise_open_files()
    configs = [load_node_config(folder, load_engines()) for folder in folders]
    sys.setswitchinterval(SWITCH_INTERVAL_S)
    use_uvloop = configs[0].runtime.uvloop and find_spec("uvloop") is not None
    anyio.run(_serve, configs, adapt, backend_options={"use_uvloop": use_uvloop})


async def _serve(configs: Sequence[NodeConfig], adapt: CustomizeComponents) -> None:
    async with anyio.create_task_group() as tasks:
        nodes = [_node(config, adapt) for config in configs]
        with anyio.open_signal_receiver(signal.SIGTERM, signal.SIGINT) as signals:
            async with anyio.create_task_group() as starting:
                for node in nodes:
                    starting.start_soon(tasks.start, _run, node)
            freeze_heap()
            names = [node.name for node in nodes]
            _LOGGER.info("%s listen for clients", ", ".join(names), extra={"event": "listening", "nodes": names})
            async for _ in signals:
                break
        for node in nodes:
            node.stop()


def _node(config: NodeConfig, adapt: CustomizeComponents) -> Node:
    application = load_application(config.genesis.cluster.application, Path(config.node.data))
    return Node(adapt(node_parts(config.path)), application)


async def _run(node: Node, *, task_status: TaskStatus[None]) -> None:
    async with node:
        task_status.started()
        await node.run_until_stopped()


def main(arguments: Sequence[str], adapt: CustomizeComponents = lambda parts: parts) -> int:
    """Run the nodes of some folders and return the exit code, which is that of `bftkit node run`."""
    folders = list(arguments)
    if folders[:1] == ["--parent"]:
        die_with_parent(int(folders[1]))
        del folders[:2]
    with log_to_stderr(JsonLines()):
        try:
            if len(folders) == 1:
                return run_node(folders[0], adapt=adapt)
            run_nodes(folders, adapt)
        except Exception as error:
            while isinstance(error, ExceptionGroup):
                error = error.exceptions[0]  # the first one caused the others
            return log_refusal(error)
    return 0


if __name__ == "__main__":
    raise SystemExit(main(sys.argv[1:]))
