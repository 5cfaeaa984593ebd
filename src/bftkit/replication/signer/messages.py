"""Messages between a member and its remote signer, and the signer status that the member reports."""

from enum import StrEnum
from typing import Annotated

import msgspec
from msgspec import Meta

from bftkit.core.bounds import Digest, LongText, Number, Signature
from bftkit.core.statement import Statement
from bftkit.protocol.reconfig.epoch_chain import Links

MAX_STATEMENTS = 64
"""Maximum number of statements in one request."""


class SignRequest(msgspec.Struct, frozen=True, array_like=True, forbid_unknown_fields=True, tag="sign"):
    """A request to sign statements in order.

    An empty request only checks whether the signer is ready.

    A member has at most one outstanding request, and resends it unchanged until it is answered. A driver therefore
    needs no queue: it drops a request if it is disconnected, or if it has already sent that number on the current
    connection.
    """

    number: Number
    """Sequence number of the request, counted since the member started."""
    epoch: Number
    genesis: Digest
    """Digest of the epoch's genesis, which must match the signer's own genesis."""
    statements: Annotated[tuple[Statement, ...], Meta(max_length=MAX_STATEMENTS)] = ()
    links: Links = ()
    """The epoch transitions that the signer is missing, based on its last reported epoch."""


class SignRefusal(msgspec.Struct, frozen=True, array_like=True, forbid_unknown_fields=True):
    """The signing guard refused a statement.

    The member drops the corresponding message.
    """

    reason: LongText


class SignAnswer(msgspec.Struct, frozen=True, array_like=True, forbid_unknown_fields=True, tag="signed"):
    """The signer's response to the `SignRequest` with the same number."""

    number: Number
    epoch: Number
    """The signer's current epoch."""
    results: Annotated[tuple[Signature | SignRefusal, ...], Meta(max_length=MAX_STATEMENTS)] = ()
    """The signature or refusal for each statement, in request order."""
    problem: LongText = ""
    """Why the signer currently cannot sign in the requested epoch.

    If set, `results` is empty and the member retries.
    """


class SignerState(StrEnum):
    """The health of a remote signer, as seen by its member."""

    READY = "ready"
    SILENT = "silent"
    """The signer is disconnected or is not responding in time."""
    REFUSING = "refusing"
    """The signer responds but is unusable.

    It lacks the key or the engine, is in a different epoch, refuses all votes, or returns invalid signatures.
    """


class SignerStatus(msgspec.Struct, frozen=True):
    """A member's view of its remote signer.

    The counters are reset when the member starts.
    """

    state: SignerState
    problem: str
    """A human-readable explanation of why the state is not READY."""
    waiting: int
    """Number of statements waiting for a signature."""
    refusals: int
    """Number of statements that the signer's double-signing guard has refused."""
    dropped: int
    """Number of statements dropped unsigned because they became obsolete or the queue was full."""
    answers: int
    """Number of responses to non-empty requests."""
    latency_ms: int
    """Latency of the last non-empty request, in milliseconds."""
    total_latency_ms: int
