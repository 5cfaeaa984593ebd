"""`bftkit up` and `bftkit down`: start and stop all nodes of a folder on this machine."""

import signal
import sys
import time
from pathlib import Path
from typing import TYPE_CHECKING

import anyio
import rich_click as click

from bftkit.cli.main import CHECK_FAILED, FINE, UNREACHABLE
from bftkit.cli.options import emit, json_option, print_progress
from bftkit.cli.signals import ends_on_signals

if TYPE_CHECKING:
    from bftkit.bench.load.cluster import NodeProcess
    from bftkit.reconfig.policy import EngineProposal

START_TIMEOUT_S = 20.0
JOIN_TIMEOUT_S = 5.0
STOP_TIMEOUT_S = 5.0
WATCH_S = 0.2
"""Pause between two checks of the nodes and the genesis file."""

directory_argument = click.argument("directory", type=click.Path(path_type=Path, exists=True), default="net")


@click.command()
@directory_argument
@json_option
def down(directory: Path, as_json: bool) -> None:
    """Stop the nodes in DIRECTORY that `up` started on this machine."""
    from bftkit.bench.load.cluster import stop_recorded

    stopped = stop_recorded(directory.absolute())
    emit({"stopped": stopped}, f"stopped {', '.join(stopped)}" if stopped else "no node was running", as_json=as_json)


@click.command()
@directory_argument
@click.option(
    "--detach", is_flag=True, help="Return once the nodes reply, and leave them running. Stop them with `down`."
)
@json_option
def up(directory: Path, detach: bool, as_json: bool) -> int:
    """Start the nodes in DIRECTORY, each as a process, and stop them on Ctrl-C.

    DIRECTORY is the folder of a cluster or of one node. Nodes that are running already are left alone.
    """
    from bftkit.bench.load.cluster import NodeProcess, node_folders, read_record
    from bftkit.client.config import find_client_file
    from bftkit.errors import ConfigurationError

    directory = directory.absolute()  # a node is named after its folder, even if that was given as "."
    folders = node_folders(directory)
    find_client_file(_cluster_around(directory))  # needed below to find out whether the nodes reply
    nodes = [NodeProcess(folder, detached=detach) for folder in folders if read_record(folder) is None]
    if not nodes:
        raise ConfigurationError(f"all nodes in {directory} are already running; stop them with `bftkit down`")
    with ends_on_signals():
        return _run(directory, nodes, detach=detach, as_json=as_json)


def _cluster_around(directory: Path) -> Path:
    """Return the folder of the cluster, given that or the folder of a node."""
    from bftkit.config.loader import NODE_FILE

    return directory.parent if (directory / NODE_FILE).is_file() else directory


def _run(directory: Path, nodes: "list[NodeProcess]", *, detach: bool, as_json: bool) -> int:
    from bftkit.config.loader import GENESIS_FILE
    from bftkit.node.reconfig.config_watch import RequestedEngines

    genesis_file = RequestedEngines(directory / GENESIS_FILE)
    try:
        for node in nodes:
            node.start()
        answering, apart = anyio.run(_wait_until_ready, directory, nodes)
        document = {
            "replicas": [{"id": node.name, "pid": node.pid} for node in nodes],
            "answering": answering,
            "not_joined": apart,
        }
        ready = answering - len(apart)
        lines = [f"{ready} of {len(nodes)} nodes are ready", *(f"{name}: {reason}" for name, reason in apart.items())]
        emit(document, "\n".join(lines), as_json=as_json)
        # A program that reads this through a pipe needs it now, and not when `up` ends.
        sys.stdout.flush()
        ended = [node for node in nodes if not node.is_running]
        for node in ended:
            print_progress(node.how_it_ended())
        if detach:
            return FINE if ready == len(nodes) else UNREACHABLE
        while not ended:
            time.sleep(WATCH_S)
            requested = genesis_file.newest()
            # A node that was started alone watches its own genesis file.
            if requested is not None and nodes[0].folder != directory:
                anyio.run(_swap, directory, requested)
            ended = _ended(nodes)
    except KeyboardInterrupt:
        detach = False
        return FINE
    finally:
        if not detach:
            _stop(nodes)
    return CHECK_FAILED


def _ended(nodes: "list[NodeProcess]") -> "list[NodeProcess]":
    """Remove and report nodes that have ended; return those that failed, or the last one of all.

    A member that was removed from the cluster ends without an error, and the others continue.
    """
    ended = [node for node in nodes if not node.is_running]
    for node in ended:
        print_progress(node.how_it_ended())
        nodes.remove(node)
    return [node for node in ended if node.exit_code or not nodes]


async def _swap(directory: Path, requested: "EngineProposal") -> None:
    """Swap to the engine that the user has written into the cluster's genesis file."""
    from bftkit.admin.operator import Operator
    from bftkit.client.reconfigure import SwapRequest
    from bftkit.config.loader import GENESIS_FILE
    from bftkit.errors import BftkitError

    print_progress(f"{GENESIS_FILE} now names the engine {requested.engine}: requesting a swap of the whole cluster")
    try:
        async with Operator.open(directory) as operator:
            report = await operator.swap(SwapRequest(engine=requested.engine, options=requested.options))
        print_progress(f"{report.engine} is live after height {report.sealed_at}")
    except BftkitError as error:
        print_progress(f"the engine was not swapped: {error}")


def _stop(nodes: "list[NodeProcess]") -> None:
    # Signal all nodes first, so that they stop at the same time.
    for node in nodes:
        node.signal(signal.SIGTERM)
    for node in nodes:
        if not node.wait(STOP_TIMEOUT_S):
            node.signal(signal.SIGKILL)
            node.wait(STOP_TIMEOUT_S)


async def _wait_until_ready(directory: Path, nodes: "list[NodeProcess]") -> tuple[int, dict[str, str]]:
    """Wait until all nodes that have not ended reply and have joined the others.

    Return how many reply, and why some have not joined. These get `JOIN_TIMEOUT_S`, all together `START_TIMEOUT_S`.
    """
    from bftkit.client.client import Client
    from bftkit.errors import NotReady
    from bftkit.observability.causes import not_joined
    from bftkit.observability.node_status import NodeStatus

    answering, names, apart = 0, {node.name for node in nodes}, dict[str, str]()
    answering_since = float("inf")
    cluster = _cluster_around(directory)
    with anyio.move_on_after(START_TIMEOUT_S):
        while any(node.is_running for node in nodes):
            try:
                async with Client.open(cluster, sessions=0, open_timeout_s=2.0) as client:
                    replicas = await client.admin.status()
            except NotReady:
                continue
            here = {status.id for status in replicas if isinstance(status, NodeStatus)} & names
            answering = len(here)
            apart = {name: reason for name, reason in not_joined(replicas).items() if name in here}
            if answering >= sum(node.is_running for node in nodes):
                answering_since = min(answering_since, anyio.current_time())
                if not apart or anyio.current_time() - answering_since > JOIN_TIMEOUT_S:
                    break
            await anyio.sleep(0.1)
    return answering, apart
