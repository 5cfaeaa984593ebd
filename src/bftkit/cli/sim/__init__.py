"""`bftkit sim`: simulate chains with faults.

Start with `run.py`. Each schedule is determined by a seed, so it can be replayed exactly.
"""

from collections.abc import Mapping
from typing import ClassVar

import click

from bftkit.cli.main import LazyGroup


class Sim(LazyGroup):
    """The subcommands of `bftkit sim`."""

    verbs: ClassVar[Mapping[str, str]] = {
        "run": "sim.run:run",
        "replay": "sim.replay:replay",
        "shrink": "sim.shrink:shrink",
        "twins": "sim.twins:twins",
    }


@click.group(cls=Sim)
def sim() -> None:
    """Simulate chains and engines with faults, to find violations of safety and liveness."""
