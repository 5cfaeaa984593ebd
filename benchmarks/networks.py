"""What the scripts share: a temporary local network of a `Dict`, its load, and the cells of tables.

The data is in the system's temporary directory. Set TMPDIR to measure another disk.
"""

import argparse
import os
import signal
import subprocess
import sys
import tempfile
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from pathlib import Path

import msgspec

from bftkit.bench.environment import syncs_to_disk
from bftkit.bench.results import Run, Runs
from bftkit.cli.signals import ends_on_signals
from bftkit.ops import Home, LocalNetwork
from tests.ops.networks import new_testnet

ROOT = Path(__file__).parents[1]
DICT = "bftkit.apps.replicated.batteries:Dict"
VALUE = "v" * 128


def parser_for(description: str | None, *, seconds: int) -> argparse.ArgumentParser:
    """Return a parser with the option --seconds."""
    parser = argparse.ArgumentParser(description=description, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--seconds", type=int, default=seconds, help="the length of each measurement")
    return parser


@contextmanager
def disk_directory() -> Iterator[Path]:
    """Yield a temporary directory, and warn if its syncs are free."""
    with tempfile.TemporaryDirectory(prefix="bftkit-benchmark-") as directory:
        if not syncs_to_disk(Path(directory)):
            print("warning: the data is in memory; set TMPDIR to a directory on a disk", file=sys.stderr)
        yield Path(directory)


@contextmanager
def network(
    *options: str, validators: int = 4, full_nodes: int = 0, prepare: Callable[[list[Home]], object] = len
) -> Iterator[LocalNetwork]:
    """Run a network with further options of `testnet new`, and without workers. `prepare` may edit its homes."""
    with ends_on_signals(), disk_directory() as directory:  # a frozen node would outlive this process
        words = f"--class={DICT}", f"--set=python_path={ROOT}", *options
        prepare(homes := new_testnet(directory / "net", *words, validators=validators, full_nodes=full_nodes))
        nodes = LocalNetwork(homes)
        try:
            nodes.start()
            if late := nodes.wait_until_ready():
                raise SystemExit(f"{late[0].name} has not become ready")
            yield nodes
        finally:
            nodes.kill()


def freeze(nodes: LocalNetwork, number: int = signal.SIGSTOP) -> LocalNetwork:
    """Stop a network's processes with their workers, so that they take no CPU time from another network."""
    for home in nodes.homes:
        os.killpg(measured(home.pid()), number)
    return nodes


@contextmanager
def thawed(nodes: LocalNetwork) -> Iterator[Path]:
    """Let a frozen network run for a while, which is quicker than starting one. Yield its directory."""
    if late := freeze(nodes, signal.SIGCONT).wait_until_ready():
        raise SystemExit(f"{late[0].name} has not become ready again")
    yield path_of(nodes)
    freeze(nodes)


def bench(*words: str) -> Runs:
    """Run a subcommand of `bftkit bench`, and fail if it does."""
    command = [sys.executable, "-m", "bftkit", "bench", *words, "--json"]
    return msgspec.json.decode(subprocess.check_output(command), type=Runs)


def puts(path: Path, seconds: int, *, callers: int | None = None, rate: float | None = None, keys: str = "{n}") -> Run:
    """Write values of 128 bytes to a network or to one of its homes, over HTTP."""
    load = f"--callers={callers}" if rate is None else f"--rate={rate}"
    return bench("run", f"--home={path}", f"--command=put key{keys} {VALUE}", f"--seconds={seconds}", load).runs[0]


def path_of(nodes: LocalNetwork) -> Path:
    """Return the directory of a network's homes."""
    return nodes.homes[0].path.parent


def measured[T](figure: T | None) -> T:
    """Return a metric's value, or exit if it was not measured."""
    if figure is None:
        raise SystemExit("a required metric was not measured; use a longer run")
    return figure


def rounded(value: float | None) -> str:
    """Format a figure with three significant digits."""
    return "-" if value is None else f"{float(f'{value:.3g}'):,.10g}"


def caveats(*runs: Run) -> str:
    """Return the warnings of some runs as a suffix for their row, so that no figure is copied without them."""
    found = dict.fromkeys(each for run in runs for each in run.warnings)
    return f" ({', '.join(found)})" if found else ""


def markdown(head: list[str], rows: list[list[str]]) -> str:
    """Return a table in Markdown."""
    return "\n".join(f"| {' | '.join(row)} |" for row in (head, ["---", *["--:"] * (len(head) - 1)], *rows))
