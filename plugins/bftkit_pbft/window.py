"""The length of the window between the low and high water marks (PBFT §4.3)."""

from bftkit.core.batch import REF_BYTES
from bftkit.core.engine import MESSAGE_BYTES, EngineContext
from bftkit_pbft.config import PbftOptions

SIGNATURE_BYTES = 66
"""Encoded size of a signature."""

PROOF_BYTES = 80
"""Maximum size of a prepared certificate, excluding its signatures, bitmap and batch reference."""

HEAD_BYTES = 512
"""Maximum size of the fixed fields of a VIEW-CHANGE or its forwarded copy."""


def window_length(context: EngineContext) -> int:
    """Return the window length L, which is the distance between the low and high water marks (PBFT §4.3)."""
    options: PbftOptions = context.options
    # A VIEW-CHANGE contains a prepared certificate for each position of the window and must fit one message, or no
    # replica could leave a view with a full window. A NEW-VIEW is never longer: it contains the same proposals
    # without votes.
    members = len(context.membership)
    bitmap = (members + 7) // 8
    votes = bitmap + SIGNATURE_BYTES * context.membership.quorum.max_signers
    proof = PROOF_BYTES + votes + REF_BYTES
    fitting = (MESSAGE_BYTES - HEAD_BYTES - bitmap - SIGNATURE_BYTES * members) // proof
    return min(options.window_factor * context.limits.checkpoint_interval, fitting)
