"""A hot swap that a node proposes because of an edited genesis file or a schedule."""

from collections.abc import Mapping
from typing import Any

import msgspec


class EngineProposal(msgspec.Struct, frozen=True, kw_only=True):
    """A proposed hot swap: the new engine and the conditions for switching to it."""

    engine: str
    options: Mapping[str, Any] = {}
    at: int = 0
    """Height at which the current epoch should end, or 0 to end it as soon as all members are ready."""
    not_before_ms: int = 0
    """Earliest end of the epoch as Unix time in milliseconds, or 0 for no restriction."""
    allow_downgrade: bool = False
    """Whether the group may go from Byzantine fault tolerance to crash fault tolerance."""
    allow_missing: bool = False
    """Whether the swap may proceed while up to f members are not ready."""
    why: str
    """The reason for the proposal, used in log messages."""

    def __str__(self) -> str:
        """Return the command line that requests this hot swap."""
        options = "".join(f" --option {name}={value}" for name, value in self.options.items())
        # `not_before_ms` is missing: the command line takes a date instead, which `Proposer.propose` appends.
        at = f" --at {self.at}" if self.at else ""
        terms = " --allow-downgrade" * self.allow_downgrade + " --allow-missing" * self.allow_missing
        return f"bftkit engine swap {self.engine}{options}{at}{terms}"
