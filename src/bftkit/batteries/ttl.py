"""The end of a time to live, in the agreed time of the cluster."""

from datetime import datetime, timedelta
from math import ceil

from bftkit import Rejected, now

LONGEST_TTL_S = 10 * 365 * 86_400


def end_of(ttl: float) -> datetime:
    """Return the time `ttl` seconds after `now()`, rounded up to a millisecond; Rejected if it is out of range."""
    if not 0 < ttl <= LONGEST_TTL_S:
        raise Rejected(f"a time to live is above 0 and at most {LONGEST_TTL_S} seconds")
    return now() + timedelta(milliseconds=ceil(ttl * 1_000))
