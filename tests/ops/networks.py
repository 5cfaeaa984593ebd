"""Testnets of real processes, on free ports.

A test that uses the fixture `networks`, or `running` for a wider scope, needs the mark `processes`::

    def test_a_crash(networks):
        network = networks(*CLASS, validators=4)
        network.kill(network.homes[0])
"""

import io
import json
import sys
import time
from collections.abc import Callable, Iterator
from contextlib import ExitStack, contextmanager, redirect_stdout
from pathlib import Path

import pytest

from bftkit.cli.main import run
from bftkit.ops import Home, LocalNetwork, homes_at
from tests.ports import choose_ports

CLASS = ("--class", "bftkit.apps.replicated.batteries:Counter")
FACTORY = ("--factory", f"{Path(__file__).with_name('ticker.py')}:open_node")
"""An application that makes a block every 100 ms."""
_EXAMPLE = Path(__file__).parents[2] / "examples/abci_app.py"
_ABCI_COMMAND = [sys.executable, str(_EXAMPLE), "{port}", "application", "--no-jail"]
ABCI = ("--abci", "--set", f"command={json.dumps(_ABCI_COMMAND)}", "--block-interval-ms=100")
"""The example's key-value store, which makes a block every 100 ms and a snapshot every 10 blocks."""


def new_testnet(directory: Path, *options: str, validators: int = 4, full_nodes: int = 0) -> list[Home]:
    """Run `bftkit testnet new` with free ports, and start nothing."""
    port = choose_ports(4 * (validators + full_nodes)).start
    sizes = [f"--validators={validators}", f"--full-nodes={full_nodes}", f"--base-port={port}"]
    with redirect_stdout(io.StringIO()):
        assert run(["testnet", "new", str(directory), *sizes, *options]) == 0
    homes = homes_at(directory)
    for home in homes:
        home.edit(workers=0)
    return homes


@contextmanager
def running(directory: Path, *options: str, validators: int = 4, full_nodes: int = 0) -> Iterator[LocalNetwork]:
    """Create and start a testnet. At the end, kill its nodes, also those that a command has started."""
    network = LocalNetwork(new_testnet(directory, *options, validators=validators, full_nodes=full_nodes))
    try:
        network.start()
        yield network
    finally:
        network.kill()


@pytest.fixture
def networks(tmp_path_factory) -> Iterator[Callable[..., LocalNetwork]]:
    """A function with the arguments of `running`, except the directory."""
    with ExitStack() as stack:
        yield lambda *options, **sizes: stack.enter_context(running(tmp_path_factory.mktemp("net"), *options, **sizes))


def eventually[T](condition: Callable[[], T], timeout: float = 120) -> T:
    """Return the first true result of a function."""
    deadline = time.monotonic() + timeout
    while not (result := condition()):
        assert time.monotonic() < deadline, "the condition has not become true"
        time.sleep(0.05)
    return result
