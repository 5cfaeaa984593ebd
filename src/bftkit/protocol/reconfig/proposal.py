"""A hot swap that a node proposes because of an edited genesis file or a schedule."""

from collections.abc import Mapping
from typing import Any

import msgspec


class EngineProposal(msgspec.Struct, frozen=True, kw_only=True):
    """A proposed engine, and the conditions."""

    engine: str
    options: Mapping[str, Any] = {}
    at: int = 0
    """Height with which the present epoch is to end; 0: as soon as all members are ready."""
    not_before_ms: int = 0
    """The epoch does not end before this time, in milliseconds since 1970 (UTC); 0: no such limit."""
    allow_downgrade: bool = False
    """Whether a Byzantine fault tolerant engine may be followed by one that tolerates crashes only."""
    allow_missing: bool = False
    """Whether as many members as may be faulty need not be ready."""
    fall_back_after_s: float = 0.0
    """If the new engine decides nothing for this many seconds, the group returns to the present one; 0: never."""
    why: str
    """The reason, for the log."""

    def __str__(self) -> str:
        """Return the command line that requests it."""
        options = "".join(f" --option {name}={value}" for name, value in self.options.items())
        # `not_before_ms` is missing: the command line takes a date instead, which `Proposer.propose` appends.
        at = f" --at {self.at}" if self.at else ""
        terms = " --allow-downgrade" * self.allow_downgrade + " --allow-missing" * self.allow_missing
        terms += f" --fall-back-after {self.fall_back_after_s:g}" if self.fall_back_after_s else ""
        return f"bftkit engine swap {self.engine}{options}{at}{terms}"
