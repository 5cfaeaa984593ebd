"""Decide when a client has enough matching replies from replicas.

A client accepts a result once `Quorum.weak` replicas have sent identical replies (PBFT §4.1). With Byzantine faults
this means f + 1 replicas, at least one of which is correct. With crash faults, one reply is enough.
"""

from collections import Counter
from collections.abc import Mapping
from hashlib import sha512
from typing import TypeVar

from bftkit.app.execution.requests import OVERLOADED, Busy, Reason, RefusalCode
from bftkit.core.quorum import Quorum

R = TypeVar("R")

DISPUTED = "the replicas have different results: a command is not deterministic, see `bftkit check-app`"
"""The error reported when correct replicas disagree about a result."""

DIGEST_BYTES = 64
"""Length of a SHA-512 digest."""


def reply_digest(payload: bytes | memoryview) -> bytes:
    """Return the key by which replies are compared.

    Long replies are reduced to their SHA-512 digest, because Byzantine replicas could otherwise use them to fill the
    client's memory.
    """
    return bytes(payload) if len(payload) < DIGEST_BYTES else sha512(payload).digest()


def has_reply_quorum(replies: Mapping[int, R], reply: R, quorum: Quorum) -> bool:
    """Return whether enough of the replicas' latest `replies` match `reply`."""
    # `reply` is in `replies`, so it need not be compared where one is enough.
    return quorum.weak == 1 or sum(other == reply for other in replies.values()) >= quorum.weak


def is_disputed(replies: Mapping[int, R], quorum: Quorum) -> bool:
    """Return whether correct replicas have sent conflicting replies, so that a quorum may never form."""
    most_frequent = max(Counter(replies.values()).values(), default=0)
    byzantine = quorum.weak - 1
    return len(replies) - byzantine > most_frequent


def has_refusal_quorum(refusals: Mapping[int, Busy], quorum: Quorum) -> bool:
    """Return whether at least one correct replica has permanently refused a request.

    Refusals are counted rather than compared, because replicas may give different reasons.
    """
    return sum(not busy.retry_after_ms for busy in refusals.values()) >= quorum.weak


def refusal_reason(refusals: Mapping[int, Busy]) -> Reason:
    """Choose the refusal reason to report to the caller.

    Overload takes precedence if any replica reports it. Otherwise the most recent reason is used.
    """
    *_, last = reasons = [busy.reason for busy in refusals.values()]
    return OVERLOADED if any(reason.code is RefusalCode.OVERLOADED for reason in reasons) else last
