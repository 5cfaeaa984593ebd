"""The interface through which the live page controls a program that runs the members."""

from collections.abc import Collection
from typing import Protocol

import msgspec


class Tour(msgspec.Struct, frozen=True):
    """The progress of a guided demo, as shown on the live page."""

    steps: tuple[str, ...]
    step: int
    """Index of the current step."""
    caption: str
    score: str


class ClusterOwner(Protocol):
    """The interface for stopping and starting members and for swapping the engine.

    Each action raises a `BftkitError` on failure.
    """

    @property
    def members(self) -> Collection[str]:
        """The names of all managed members, running or stopped."""
        ...

    @property
    def killed(self) -> Collection[str]:
        """The names of the members that this owner has stopped."""
        ...

    async def stop(self, member: str) -> None:
        """Kill a member's process.

        Args:
            member: The member's name.
        """
        ...

    async def start(self, member: str) -> None:
        """Restart a stopped member.

        Args:
            member: The member's name.
        """
        ...

    async def change_engine(self, engine: str, *, allow_downgrade: bool) -> None:
        """Hot-swap the engine and wait for the swap to complete.

        Args:
            engine: The new engine's name.
            allow_downgrade: Whether to allow a swap from Byzantine to crash fault tolerance.
        """
        ...

    def on_view(self) -> Tour | None:
        """Record that the page is being viewed.

        Returns:
            The demo progress to show, or None.
        """
        ...
