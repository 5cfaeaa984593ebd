"""The window of positions between the water marks (PBFT §4.3): which positions may get votes, and how long it is."""

from typing import TYPE_CHECKING

from bftkit.core.batch import REF_BYTES
from bftkit.core.engine import MESSAGE_BYTES, EngineContext
from bftkit_pbft.config import PbftOptions

if TYPE_CHECKING:
    from bftkit_pbft.state import State

SIGNATURE_BYTES = 66
"""Encoded size of a signature."""

PROOF_BYTES = 80
"""Upper limit for the rest of a prepared certificate, without its bit map."""

TRACK_BYTES = 12
"""Upper limit for an origin and a number among the used ones of a checkpoint."""

HEAD_BYTES = 512
"""Upper limit for the rest of a VIEW-CHANGE or its copy, without the signatures and the used numbers of its
checkpoint."""


def window_length(context: EngineContext) -> int:
    """Return L, the number of positions above the stable checkpoint that may get votes (PBFT §4.3)."""
    options: PbftOptions = context.options
    # A VIEW-CHANGE contains a prepared certificate for each position of the window and must fit one message, or no
    # replica could leave a view with a full window. A NEW-VIEW is never longer: it contains the same batches without
    # votes.
    members = len(context.membership)
    bitmap = (members + 7) // 8
    votes = bitmap + SIGNATURE_BYTES * context.membership.quorum.quorum
    proof = PROOF_BYTES + votes + REF_BYTES * options.batches_per_proposal
    tracks = TRACK_BYTES * context.limits.open_batches
    fitting = (MESSAGE_BYTES - HEAD_BYTES - bitmap - (SIGNATURE_BYTES + tracks) * members) // proof
    return min(options.window_factor * context.limits.checkpoint_interval, fitting)


def may_vote(state: "State", position: int) -> bool:
    """Return whether this replica may vote for a position: in an active view, between the water marks (PBFT §4.3)."""
    return state.active and state.sealed is None and state.low < position <= state.vote_limit
