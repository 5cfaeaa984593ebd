"""`bftkit up` and `bftkit down`: start and stop all nodes in a local directory."""

import sys
from collections.abc import Awaitable, Callable, Collection
from functools import partial
from pathlib import Path
from typing import TYPE_CHECKING

import anyio
import rich_click as click

from bftkit.cli.main import CHECK_FAILED, FINE, UNREACHABLE
from bftkit.cli.options import Decorator, emit, json_option, print_progress, web_options, web_port
from bftkit.cli.signals import ends_on_signals, run_until_signal

if TYPE_CHECKING:
    from bftkit.admin.processes.cluster import NodeProcess
    from bftkit.host.config.engine_source import ConfiguredEngine

WATCH_S = 0.2
"""Polling interval for the nodes and the genesis file."""
SWAP_S = 10.0
"""How long to wait for the outcome of an edit of the genesis file."""

directory_argument: Decorator = click.argument("directory", type=click.Path(path_type=Path, exists=True), default="net")


@click.command()
@directory_argument
@click.option("--kill", is_flag=True, help="Use SIGKILL, to simulate a crash.")
@json_option
def down(directory: Path, kill: bool, as_json: bool) -> None:
    """Stop the nodes in DIRECTORY that `up` started on this machine."""
    from bftkit.admin.processes.cluster import stop_recorded

    stopped = stop_recorded(directory.absolute(), kill=kill)
    none = "no node started by `up` was running; stop a `node run` process with SIGTERM or Ctrl-C"
    verb = "killed" if kill else "stopped"
    emit({"stopped": stopped}, f"{verb} {', '.join(stopped)}" if stopped else none, as_json=as_json)


@click.command()
@directory_argument
@click.option(
    "--detach", is_flag=True, help="Return once the nodes are ready, and leave them running. Stop them with `down`."
)
@web_options(default_port=8080)
@json_option
def up(directory: Path, detach: bool, web: bool, port: int, as_json: bool) -> int:
    """Start each node in DIRECTORY as a process, and stop them all on Ctrl-C.

    DIRECTORY is a cluster or node directory. Nodes started by an earlier `up` are left running, and the directories of
    removed members are retired. On a machine without the cluster's client directory, use `node run`.

    Editing the engine or its options in the cluster's genesis.toml requests a hot swap.
    """
    from bftkit.admin.processes.cluster import NodeProcess, node_dirs, read_record
    from bftkit.errors import ConfigurationError

    page_port = web_port(web, port, excludes=("--detach", "--json"))
    directory = directory.absolute()  # a node is named after its directory, even if that was given as "."
    directories = node_dirs(directory)
    _require_client(directory, directories)
    nodes = [NodeProcess(path, detached=detach) for path in directories if read_record(path) is None]
    if not nodes:
        raise ConfigurationError(f"all nodes in {directory} are already running; stop them with `bftkit down`")
    _warn_of_ignored_limits(directory, directories)
    with ends_on_signals():
        return _run(directory, nodes, page_port, detach=detach, as_json=as_json)


def _warn_of_ignored_limits(directory: Path, directories: list[Path]) -> None:
    from bftkit.host.config.chain_file import GENESIS_FILE
    from bftkit.host.config.comparison import ignored_limits
    from bftkit.host.config.loader import render

    for line in render(ignored_limits(directory, [path / GENESIS_FILE for path in directories])).splitlines():
        print_progress(line)


def _cluster_around(directory: Path) -> Path:
    """Return the cluster directory, given either a cluster or a node directory."""
    from bftkit.host.config.loader import NODE_FILE

    return directory.parent if (directory / NODE_FILE).is_file() else directory


def _require_client(directory: Path, directories: list[Path]) -> None:
    """Require the client files that `up` uses to check whether nodes have joined.

    Raises:
        ConfigurationError: The client files are missing or invalid.
    """
    from bftkit.client.config import client_parts, find_client_file
    from bftkit.errors import ConfigurationError

    cluster = _cluster_around(directory)
    try:
        find_client_file(cluster)
    except ConfigurationError:
        raise ConfigurationError(
            f"cannot check that the nodes join: there is no client.toml in {cluster}; start a standalone node with "
            f"`bftkit node run {directories[0]}`"
        ) from None
    client_parts(cluster)


def _run(directory: Path, nodes: "list[NodeProcess]", page_port: int | None, *, detach: bool, as_json: bool) -> int:
    from bftkit.admin.processes.cluster import stop_nodes
    from bftkit.host.config.chain_file import GENESIS_FILE
    from bftkit.host.config.engine_source import read_configured_engine

    choice = read_configured_engine(directory / GENESIS_FILE)
    try:
        for node in nodes:
            node.start()
        all_joined = _report_start(directory, nodes, choice, as_json=as_json)
        ended = [node for node in nodes if not node.is_running]
        for node in ended:
            print_progress(node.exit_summary())
        if detach and not all_joined and len(ended) < len(nodes):
            print_progress(f"the started nodes keep running; stop them with `bftkit down {directory}`")
        if detach or not nodes:
            return FINE if all_joined else UNREACHABLE
        if not ended:
            watch = partial(_watch, directory, nodes, choice)
            run_until_signal(watch if page_port is None else partial(_serve, directory, nodes, page_port, watch))
    except KeyboardInterrupt:
        if detach:
            detach = False
            raise
        return FINE
    finally:
        if not detach:
            stop_nodes(nodes)
    return CHECK_FAILED


async def _watch(
    directory: Path, nodes: "list[NodeProcess]", seen: "ConfiguredEngine | None", killed: Collection[str] = ()
) -> None:
    """Report the outcome of edits of the engine until a node fails or all nodes exit.

    Nodes in `killed` do not count as failed, because they were stopped from the live page.
    """
    from bftkit.host.config.chain_file import GENESIS_FILE
    from bftkit.host.config.engine_source import read_configured_engine

    invalid_reads = 0
    while not _ended(nodes, killed):
        await anyio.sleep(WATCH_S)
        choice = read_configured_engine(directory / GENESIS_FILE)
        invalid_reads = invalid_reads + 1 if choice is None else 0
        if invalid_reads == 2:  # a single read may coincide with a write
            print_progress(f"cannot read the engine from {directory / GENESIS_FILE}: run `bftkit config check`")
        if choice is not None and choice != seen:
            print_progress(f"{GENESIS_FILE} now names the engine {choice.engine}: the nodes are requesting a swap")
            print_progress(await _swap_outcome(_cluster_around(directory), choice, (seen or choice).engine))
            seen = choice


async def _serve(
    directory: Path, nodes: "list[NodeProcess]", port: int, watch: Callable[[Collection[str]], Awaitable[None]]
) -> None:
    from bftkit.bench.live.owner import ProcessOwner, serving_page

    cluster = _cluster_around(directory)
    owner = ProcessOwner(cluster, nodes)
    async with serving_page(cluster, owner, port) as address:
        click.echo(f"the live page: {address}")
        await watch(owner.killed)


def _ended(nodes: "list[NodeProcess]", killed: Collection[str]) -> "list[NodeProcess]":
    """Report the nodes that have exited, and remove them from `nodes`.

    Return the nodes that failed, or all exited nodes if no running node remains. A member that was removed from the
    cluster exits cleanly, and the others keep running.
    """
    from bftkit.node.health.exit_codes import REMOVED

    ended = [node for node in nodes if not node.is_running and node.name not in killed]
    for node in ended:
        print_progress(node.exit_summary())
        nodes.remove(node)
    return [node for node in ended if node.exit_code not in (0, REMOVED) or all(each.name in killed for each in nodes)]


async def _swap_outcome(directory: Path, choice: "ConfiguredEngine", previous_engine: str) -> str:
    """Wait briefly while the nodes act on an edit of the genesis file, and describe the outcome."""
    from bftkit.admin.operator import Operator, next_engine
    from bftkit.client.reconfigure import SwapRequest
    from bftkit.errors import BftkitError
    from bftkit.protocol.reconfig.change import Change, change_problem

    request = SwapRequest(engine=choice.engine, options=choice.options)
    try:
        with anyio.move_on_after(SWAP_S):
            async with Operator.open(directory) as operator:
                options = next_engine(request)(operator.first.config).options
                await operator.refresh()
                while not choice.is_met(operator.genesis.config, options, previous_engine):
                    if problem := change_problem(
                        operator.genesis, Change(next_engine(request)(operator.genesis.config), 0)
                    ):
                        return f"the engine was not swapped: {problem}"
                    await anyio.sleep(WATCH_S)
                    await operator.refresh()
                return f"{choice.engine} is live after height {operator.genesis.start.height}"
    except BftkitError as error:
        return f"the engine was not swapped: {error}"
    return f"{choice.engine} is not live: `bftkit cluster status` shows whether a swap is pending"


def _report_start(
    directory: Path, nodes: "list[NodeProcess]", requested: "ConfiguredEngine | None", *, as_json: bool
) -> bool:
    """Wait for the nodes to join, print the outcome, and return whether all nodes joined.

    Nodes that are no longer members are stopped and removed from `nodes`. If the cluster does not run the engine
    that the genesis file `requested` at startup, this prints a warning.
    """
    from bftkit.admin.processes.cluster import stop_nodes
    from bftkit.admin.processes.joining import wait_until_joined
    from bftkit.admin.retirement import retired_dirs
    from bftkit.host.config.chain_file import GENESIS_FILE

    outcome = run_until_signal(partial(wait_until_joined, _cluster_around(directory), nodes))
    stop_nodes([node for node in nodes if node.name in outcome.removed])
    nodes[:] = [node for node in nodes if node.name not in outcome.removed]
    retired = sorted({*outcome.removed, *(path.name for path in retired_dirs(directory))})
    joined = len(nodes) - len(outcome.not_joined)
    all_joined = bool(nodes) and not outcome.not_joined
    document = {
        "replicas": [{"id": node.name, "pid": node.pid} for node in nodes],
        "answering": len(outcome.answering),
        "not_joined": outcome.not_joined,
        "retired": retired,
    }
    reasons = (f"{name}: {reason}" for name, reason in outcome.not_joined.items())
    ready = f"{joined - len(outcome.learners)} of {len(nodes)} nodes are ready"
    lines = [ready if all_joined else "; ".join([f"{joined} of {len(nodes)} joined", *reasons])]
    lines += [f"{name} is a learner: it follows the group but does not serve clients" for name in outcome.learners]
    lines += [f"{name} is retired: it has left the cluster" for name in retired]
    emit(document, "\n".join(lines), as_json=as_json)
    # Flush, so that a program reading from a pipe does not have to wait until `up` exits.
    sys.stdout.flush()
    for problem in outcome.problems:
        print_progress(problem)
    if requested is not None and (engine := outcome.engine) not in ("", requested.engine):
        print_progress(
            f"the cluster runs {engine}, not the engine in {GENESIS_FILE}; "
            "`bftkit cluster status` shows whether a swap is pending"
        )
    return all_joined
