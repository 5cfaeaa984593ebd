"""What follows from an engine's declaration: the groups in which it runs, and the sizes of its certificates."""

from collections.abc import Callable, Sequence
from contextlib import suppress

from bftkit.core.checkpoint import INITIAL_CHECKPOINT
from bftkit.core.engine import EngineSpec
from bftkit.core.quorum import FaultModel, Quorum
from bftkit.testing.engines.instance import GroupSettings, context_of

_DRAWS = 50
"""Number of refused draws after which an engine is given equal powers."""


def has_lower_bound(spec: EngineSpec) -> bool:
    """Return whether an engine tolerates less than its fault model allows."""
    return spec.fault_bound is not None and spec.fault_bound < spec.fault_model.bound


def small_quorum(spec: EngineSpec, quorum: Quorum) -> Quorum:
    """Return a group with the least threshold at which an engine may end a view, or act on a certificate.

    That is a quorum, except under a lower fault bound. With six members and a fifth, a decision needs five votes, but
    three votes for anything else show that this decision is impossible.
    """
    return quorum.requiring(min(quorum.outweighing, quorum.quorum)) if has_lower_bound(spec) else quorum


def chain_quorum(spec: EngineSpec, members: int | Sequence[int]) -> Quorum:
    """Return the thresholds for the faults that both a chain's certificates and its engine tolerate."""
    return Quorum.of(FaultModel.BYZANTINE, members, spec.fault_bound)


def refuses(spec: EngineSpec, powers: tuple[int, ...]) -> bool:
    """Return whether an engine's `build` refuses a group with these voting powers."""
    context = context_of(spec, len(powers), settings=GroupSettings(powers=powers))
    with suppress(Exception):  # any other exception is a defect, which the caller's own run reports
        try:
            spec.build(context, INITIAL_CHECKPOINT, ())
        except ValueError:
            return True
    return False


def accepted_powers(spec: EngineSpec, draw: Callable[[], tuple[int, ...]]) -> tuple[int, ...]:
    """Draw voting powers until an engine accepts them. Return equal powers if it refuses draw after draw."""
    for _ in range(_DRAWS):
        if not refuses(spec, powers := draw()):
            return powers
    return (1,) * len(draw())
