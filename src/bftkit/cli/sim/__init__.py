"""`bftkit sim`: simulate groups of replicas with faults. A seed determines a schedule and replays it exactly."""

from collections.abc import Mapping
from typing import ClassVar

import rich_click as click

from bftkit.cli.main import LazyGroup


class Sim(LazyGroup):
    """The commands of `bftkit sim`."""

    verbs: ClassVar[Mapping[str, str]] = {
        "run": "sim.run:run",
        "replay": "sim.replay:replay",
        "shrink": "sim.shrink:shrink",
        "twins": "sim.twins:twins",
    }


@click.group(cls=Sim)
def sim() -> None:
    """Simulate groups of replicas with faults, to find violations of safety and liveness."""
