"""Convert a time to live into an expiry in agreed time."""

from datetime import datetime, timedelta
from math import ceil

from bftkit import now
from bftkit.apps.replicated.execution.error_codes import ErrorCode, rejection

MAX_TTL_S = 10 * 365 * 86_400


def end_of(ttl: float) -> datetime:
    """Compute an expiry time.

    Args:
        ttl: The time to live, in seconds. It must be positive and at most ten years.

    Returns:
        `now()` plus `ttl`, rounded up to a millisecond.

    Raises:
        Rejected: `ttl` is out of range.
    """
    if not 0 < ttl <= MAX_TTL_S:
        raise rejection(ErrorCode.INVALID_TTL, MAX_TTL_S, ttl)
    return now() + timedelta(milliseconds=ceil(ttl * 1_000))
