"""The options of the Minimmit engine, and the groups in which it runs."""

from fractions import Fraction
from typing import Annotated

import msgspec

from bftkit.core.quorum import FaultModel, Quorum

FAULT_BOUND: Fraction = Fraction(1, 5)
"""Faulty members must hold less than this share of the power: n ≥ 5f + 1."""


class MinimmitOptions(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    """Options of the Minimmit engine, shared by all members of an epoch.

    Attributes:
        retransmit_ms: How long a member waits in a view before it repeats its messages. It should exceed a round trip.
    """

    retransmit_ms: Annotated[int, msgspec.Meta(ge=1, le=3_600_000)] = 500


def check_group(quorum: Quorum) -> None:
    """Refuse a group that any one crash would halt, although an engine that tolerates a third would go on.

    Raises:
        ValueError: Every member holds at least a fifth of the power, and one holds less than a third.
    """
    if quorum.max_faulty == 0 and Quorum.of(FaultModel.BYZANTINE, quorum.powers).max_faulty > 0:
        raise ValueError(
            "each validator holds at least a fifth of the power, so Minimmit would halt if any one crashed; "
            "use at least six validators, or an engine that tolerates a third"
        )
