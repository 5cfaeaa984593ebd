"""Decide when a client has enough matching replies from replicas.

A client accepts a reply once `Quorum.weak` replicas have sent an equal one (PBFT §4.1). In a Byzantine group that is
f + 1 replicas, of which at least one is correct; where members only crash, one reply is enough.
"""

from collections import Counter
from collections.abc import Mapping
from hashlib import sha512
from typing import TypeVar

from bftkit.app.execution.requests import OVERLOADED, Busy, Reason, RefusalCode
from bftkit.core.quorum import Quorum

R = TypeVar("R")

DISPUTED = "the replicas have different results: a command is not deterministic, see `bftkit check-app`"
"""Why there is no result."""

DIGEST_BYTES = 64
"""Length of a SHA-512 digest."""


def reply_digest(payload: bytes | memoryview) -> bytes:
    """Return what an encoded reply is compared by: its SHA-512 digest, or the reply itself if it is shorter than that.

    Byzantine replicas could otherwise fill the client's memory with long replies to its open requests.
    """
    return bytes(payload) if len(payload) < DIGEST_BYTES else sha512(payload).digest()


def has_reply_quorum(replies: Mapping[int, R], reply: R, quorum: Quorum) -> bool:
    """Return whether enough replicas sent a reply equal to this one; `replies` holds the newest of each replica."""
    # `reply` is in `replies`, so it need not be compared where one is enough.
    return quorum.weak == 1 or sum(other == reply for other in replies.values()) >= quorum.weak


def is_disputed(replies: Mapping[int, R], quorum: Quorum) -> bool:
    """Return whether correct replicas have sent different replies, so that no quorum may ever come."""
    most_frequent = max(Counter(replies.values()).values(), default=0)
    byzantine = quorum.weak - 1
    return len(replies) - byzantine > most_frequent


def has_refusal_quorum(refusals: Mapping[int, Busy], quorum: Quorum) -> bool:
    """Return whether at least one correct replica refuses a request for good.

    Only the number counts: replicas may give different reasons.
    """
    return sum(not busy.retry_after_ms for busy in refusals.values()) >= quorum.weak


def refusal_reason(refusals: Mapping[int, Busy]) -> Reason:
    """Return why replicas refuse a request for now: overload if one says so, because it passes, or the last reason."""
    *_, last = reasons = [busy.reason for busy in refusals.values()]
    return OVERLOADED if any(reason.code is RefusalCode.OVERLOADED for reason in reasons) else last
