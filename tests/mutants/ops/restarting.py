"""The rules that keep a restart from splitting a chain, broken on purpose."""

from collections.abc import Callable
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import Any

import anyio

from tests.mutants.runner import Mutant, fails, rewriting
from tests.ops import test_restarting as tests


def _mutant(name: str, promise: str, function: str, old: str, test: Callable[[Path], Any]) -> Mutant:
    def run() -> None:
        with TemporaryDirectory() as directory:
            anyio.run(test, Path(directory))

    run.__name__ = test.__name__
    return Mutant(f"restart: {name}", promise, f"bftkit.ops.restarting:{function}", rewriting(old, "False"), fails(run))


MUTANTS = (
    _mutant(
        "the nodes have different last blocks",
        "The nodes of a local network get one genesis, after a block that each of them has.",
        "_common",
        "len({genesis.hash for genesis in made.values()}) > 1",
        tests.test_a_node_that_is_behind_goes_back_and_catches_up,
    ),
    _mutant(
        "an unexpected genesis is written",
        "An organization gets only the genesis on which all have agreed.",
        "restart",
        "expected not in (None, genesis.hash.hex())",
        tests.test_organizations_with_split_results_each_restart_alone,
    ),
    _mutant(
        "final blocks are undone",
        "A node that has a block of the new chain does not return to the old one.",
        "undo",
        "blocks.heights.stop > genesis.initial_height",
        tests.test_a_node_that_is_behind_goes_back_and_catches_up,
    ),
)
