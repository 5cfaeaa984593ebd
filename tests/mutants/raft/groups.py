"""A hunt in groups of bare Raft engines."""

from collections.abc import Callable

import msgspec

from bftkit.plugins import load_engine
from bftkit.testing.engines.group import EngineGroup, GroupSettings


class InGroup(msgspec.Struct, frozen=True):
    """A hunt in groups of three bare engines, from consecutive seeds."""

    trial: Callable[[EngineGroup], str | None]
    """Returns what is wrong, or None."""
    count: int = 10

    def describe(self) -> str:
        """Say where it looks."""
        return f"raft, 3 members, {self.trial.__name__.replace('_', ' ')}"

    def run(self, until: float) -> str | None:
        """Return the first finding, or None."""
        spec, settings = load_engine("raft"), GroupSettings(invariants=True)
        groups = (EngineGroup(spec, 3, seed, settings=settings).start() for seed in range(self.count))
        return next(filter(None, map(self.trial, groups)), None)
