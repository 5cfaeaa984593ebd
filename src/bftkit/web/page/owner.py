"""What a program that runs the members itself offers to the page."""

from collections.abc import Collection
from typing import Protocol

import msgspec


class Tour(msgspec.Struct, frozen=True):
    """The progress of a demonstration, for people."""

    steps: tuple[str, ...]
    step: int
    """Index of the present step."""
    caption: str
    score: str


class ClusterOwner(Protocol):
    """Stops and starts members, and changes the engine. Each action raises a `BftkitError` if it is not done."""

    @property
    def members(self) -> Collection[str]:
        """The members that it runs, or has stopped."""
        ...

    @property
    def killed(self) -> Collection[str]:
        """Those that it has stopped."""
        ...

    async def stop(self, member: str) -> None:
        """Kill a member's process."""
        ...

    async def start(self, member: str) -> None:
        """Start a member that it has stopped."""
        ...

    async def change_engine(self, engine: str, *, allow_downgrade: bool, group: int | None = None) -> None:
        """Return once the cluster, or this group of a sharded one, runs another engine."""
        ...

    def on_view(self) -> Tour | None:
        """Note that the page has a viewer, and return the demonstration to show, if there is one."""
        ...
