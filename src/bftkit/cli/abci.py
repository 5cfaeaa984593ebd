"""`bftkit abci`: run an application that was written for Tendermint or CometBFT."""

from collections.abc import Callable, Iterable, Iterator
from contextlib import contextmanager
from functools import partial
from importlib.util import find_spec
from pathlib import Path
from typing import TYPE_CHECKING, Any

import rich_click as click

from bftkit.cli.main import CommandGroup
from bftkit.cli.options import Decorator, Integer, add_options, emit, json_option, refuse_options
from bftkit.cli.signals import run_until_signal, until_signal
from bftkit.errors import ConfigurationError
from bftkit.log_lines import log_to_stderr
from bftkit.platform import raise_open_file_limit, sync_directory, sync_file

if TYPE_CHECKING:
    from bftkit.apps.abci.home import Home

OPEN_FILES = 4_096
"""Number of file descriptors that a node asks for, because its clients and peers may take a thousand."""

_NEEDED = ("google", "google.protobuf", "starlette", "uvicorn", "websockets")

home_option: Decorator = click.option(
    "--home",
    type=click.Path(path_type=Path, file_okay=False),
    default=".",
    envvar="BFTKIT_HOME",
    show_default=True,
    help="The node's directory, with config and data in it.",
)


def _home(path: Path) -> "Home":
    if not all(map(find_spec, _NEEDED)):
        raise ConfigurationError("`bftkit abci` needs packages that are not installed: pip install 'bftkit[abci]'")
    from bftkit.apps.abci.home import Home

    return Home(path)


def _creation_options(function: Callable[..., None]) -> Callable[..., None]:
    options = [
        click.option(
            "--abci-version",
            type=click.Choice(["0.34", "0.38"]),
            default="0.38",
            show_default=True,
            help="The version of Tendermint or CometBFT for which the application is written.",
        ),
        click.option("--engine", default="pbft", show_default=True, help="The consensus engine."),
        click.option("--chain-id", default="test-chain", show_default=True, help="The chain's identifier."),
        click.option("--no-empty-blocks", is_flag=True, help="Make blocks only for transactions and new app hashes."),
        click.option(
            "--block-interval-ms",
            type=Integer(min=0),
            default=1_000,
            show_default=True,
            help="The pause between a block's commit and the next proposal, like CometBFT's timeout_commit.",
        ),
        click.option(
            "--base-port",
            type=Integer(min=1, max=65_535),
            default=26_656,
            show_default=True,
            help="Each node takes three ports from here on: for its peers, its RPC and its application.",
        ),
        json_option,
    ]
    return add_options(function, options)


@contextmanager
def _creating(files: Iterable[Path]) -> Iterator[None]:
    """Make the files durable that the block creates, with their new directories."""
    missing = dict.fromkeys(path for file in files for path in (file, *file.parents) if not path.exists())
    yield
    for path in filter(Path.is_file, missing):
        with path.open("ab") as opened:
            sync_file(opened.fileno(), metadata=True)
    for directory in dict.fromkeys(path.parent for path in missing):
        sync_directory(str(directory))


def _create(paths: list[Path], *, as_json: bool, **options: Any) -> None:
    homes = list(map(_home, paths))
    from bftkit.apps.abci.genesis import Rules
    from bftkit.apps.abci.home import create_nodes

    rules = Rules(options["engine"], not options["no_empty_blocks"], options["block_interval_ms"])
    with _creating(file for home in homes for file in (home.key_file, home.genesis_file, home.config_file)):
        create_nodes(homes, options["chain_id"], rules, options["abci_version"], options["base_port"])
    nodes = [
        {"home": str(home.path), "application": home.settings().address, "rpc": home.settings().rpc} for home in homes
    ]
    lines = [f"{node['home']}: application at {node['application']}, RPC at {node['rpc']}" for node in nodes]
    emit({"nodes": nodes}, "\n".join([*lines, f"next: bftkit abci start --home {paths[0]}"]), as_json=as_json)


@click.group(cls=CommandGroup)
def abci() -> None:
    """Run an ABCI application of Tendermint 0.34 or CometBFT 0.38, on any engine."""


@abci.command()
@home_option
@_creation_options
def init(home: Path, **options: Any) -> None:
    """Create a node's key, genesis and configuration.

    Files that exist are kept, such as the key and the genesis of a CometBFT node.
    """
    if (genesis := _home(home).genesis_file).exists():
        reason = f'cannot change {genesis}; edit its chain_id, or its object "bftkit"'
        refuse_options(["--engine", "--chain-id", "--no-empty-blocks", "--block-interval-ms"], reason)
    _create([home], **options)


@abci.command()
@click.argument("directory", metavar="DIR", type=click.Path(path_type=Path, file_okay=False))
@click.option("--validators", type=Integer(min=1, max=256), default=4, show_default=True, help="Number of validators.")
@_creation_options
def testnet(directory: Path, validators: int, **options: Any) -> None:
    """Create the nodes of a local network, as DIR/node0 and so on."""
    if directory.exists() and any(directory.iterdir()):
        raise ConfigurationError(f"{directory} is not empty")
    _create([directory / f"node{index}" for index in range(validators)], **options)


@abci.command()
@home_option
@click.option("--halt-height", type=Integer(min=1), help="Exit after this block has been committed.")
def start(home: Path, halt_height: int | None) -> None:
    """Run a node until Ctrl-C, or until its application fails.

    The node waits for its application, and executes the blocks that the application lacks. Editing the engine in
    config/bftkit.toml requests a hot swap.
    """
    opened = _home(home)
    from bftkit.apps.abci.node import run_node

    raise_open_file_limit(OPEN_FILES)
    with log_to_stderr(), until_signal():
        run_until_signal(partial(run_node, opened, halt_height or 0), use_uvloop=find_spec("uvloop") is not None)


@abci.command()
@home_option
@json_option
def rollback(home: Path, as_json: bool) -> None:
    """Withdraw the results of a stopped node's last block, so that the block is executed again.

    Roll the application back to the same height or a lower one. The block and the node's votes stay.
    """
    state = _home(home).roll_back()
    app_hash = (state.app_hash or b"").hex().upper()
    text = f"rolled back to height {state.height} with the app hash {app_hash or '(empty)'}"
    emit({"height": state.height, "app_hash": app_hash}, text, as_json=as_json)


@abci.command("unsafe-reset-all")
@home_option
@json_option
def reset(home: Path, as_json: bool) -> None:
    """Delete a stopped node's blocks, results and votes.

    The key, the genesis and the configuration stay. A validator of a running chain forgets what it has signed, and may
    sign again for that height.
    """
    (opened := _home(home)).reset()
    emit({"deleted": str(opened.data_dir)}, f"deleted the data in {opened.data_dir}", as_json=as_json)
