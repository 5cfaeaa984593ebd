"""The interface of automatic policies, which propose another engine when the log shows a reason.

A policy only proposes: its node requests the change with an operator's key, like any other one. A policy sees figures
from the log alone, so that it does not follow what a single member happens to measure.
"""

from collections.abc import Callable, Mapping, Sequence
from typing import Any

import msgspec

from bftkit.core.engine import EngineSpec
from bftkit.core.epoch import Genesis
from bftkit.core.log import CommitEntry


class LogFigures(msgspec.Struct, frozen=True):
    """Figures about the newest positions of an epoch."""

    engine: str
    epoch: int
    height: int
    positions: int
    """How many positions are counted."""
    lost_views: int | None
    """Views that timed out between the first and the last position, by their quorum certificates; None without
    certificates, as in a crash-tolerant group.

    Members may hold different certificates for one position, so their counts may differ by a few.
    """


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


class PolicySpec(msgspec.Struct, frozen=True):
    """A policy; the plugin hook `bftkit_policy()` returns one."""

    name: str
    options_type: type[msgspec.Struct]
    """Struct of its options; its `__post_init__` may raise ValueError for bad values."""
    decide: Callable[[Any, LogFigures], EngineProposal | None]
    """Returns a proposal or None, given the options and the figures. Pure; called every few seconds."""


def log_figures(spec: EngineSpec, genesis: Genesis, height: int, entries: Sequence[CommitEntry]) -> LogFigures:
    """Return the figures about successive positions; those of earlier epochs are left out."""
    start = genesis.start.position
    proofs = [(entry.position, entry.proof.certificate) for entry in entries if entry.position > start]
    signed = [(position, proof.statement.view) for position, proof in proofs if proof is not None]
    lost = None
    if signed:
        # Some engines take one view for each position even without a fault. Only the views beyond that were lost.
        (first, first_view), (last, last_view) = signed[0], signed[-1]
        lost = max(0, last_view - first_view - (last - first) * spec.view_for_each_position)
    return LogFigures(genesis.config.engine, genesis.config.epoch, height, len(proofs), lost)
