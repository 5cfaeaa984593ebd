"""What a member asks its signer, what the signer answers, and how the member judges it."""

from enum import StrEnum
from typing import Annotated

import msgspec
from msgspec import Meta

from bftkit.core.bounds import Digest, LongText, Number, Signature
from bftkit.core.statement import Statement
from bftkit.protocol.reconfig.epoch_chain import Links

MOST_STATEMENTS = 64
"""Statements in one request."""


class SignRequest(msgspec.Struct, frozen=True, array_like=True, forbid_unknown_fields=True, tag="sign"):
    """Sign these statements, in this order. Without any, it only asks whether the signer could.

    A member has one open request, and repeats it unchanged until it is answered. So a driver needs no queue: it drops a
    request while it has no connection, or if it has written that number to the present one.
    """

    group: Number
    number: Number
    """Counts the requests of one run of the member."""
    epoch: Number
    genesis: Digest
    """Digest of the epoch's genesis. The signer only compares it with its own."""
    statements: Annotated[tuple[Statement, ...], Meta(max_length=MOST_STATEMENTS)] = ()
    links: Links = ()
    """The next transitions after the epoch that the signer has named last."""


class SignRefusal(msgspec.Struct, frozen=True, array_like=True, forbid_unknown_fields=True):
    """The signing guard does not allow a statement; the member drops its message."""

    reason: LongText


class SignAnswer(msgspec.Struct, frozen=True, array_like=True, forbid_unknown_fields=True, tag="signed"):
    """The answer to the request with this group and number."""

    group: Number
    number: Number
    epoch: Number
    """The epoch that the signer is in."""
    results: Annotated[tuple[Signature | SignRefusal, ...], Meta(max_length=MOST_STATEMENTS)] = ()
    """For each statement its signature, or why it gets none."""
    problem: LongText = ""
    """Why the signer can sign nothing in the requested epoch now. There are no results, and the member asks again."""


class SignerState(StrEnum):
    """Whether a member gets signatures."""

    READY = "ready"
    SILENT = "silent"
    """The signer is not connected, or its answers take seconds."""
    REFUSING = "refusing"
    """It answers, but lacks the key or the engine, is in another epoch, refuses all votes, or signs wrongly."""


class SignerStatus(msgspec.Struct, frozen=True):
    """What a member knows of its signer; the counts begin with the member's start."""

    state: SignerState
    problem: str
    """Why the state is not READY, for people."""
    waiting: int
    """Statements that wait for a signature."""
    refusals: int
    """Statements that the signer's guard has refused."""
    dropped: int
    """Statements that had become obsolete, or found no place, before they were signed."""
    answers: int
    """Answers to requests with statements."""
    latency_ms: int
    """How long the last of those took."""
    total_latency_ms: int
