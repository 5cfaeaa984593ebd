"""Decode replies lazily, so that results stay encoded until enough replicas agree on them."""

from collections.abc import Callable

import msgspec

from bftkit.app.execution.requests import (
    QUERY_TOO_SLOW,
    Busy,
    CommandFailure,
    Deferred,
    ReadReply,
    Reason,
    Refusal,
    RefusalCode,
    ReplyMessage,
    Result,
    Results,
    SessionClosed,
    SessionId,
    SessionOpened,
    SessionRefused,
    decode_result,
    error_of,
)
from bftkit.core.bounds import Number
from bftkit.core.ids import DECODE_ERRORS
from bftkit.errors import (
    Activity,
    ActivityCode,
    ClientError,
    MalformedMessage,
    NotReady,
    OutcomeUnknown,
)


class ReplyHead(ReplyMessage, frozen=True, tag=1):
    """A `Reply` whose results are still encoded.

    Only one of f + 1 matching replies needs to be fully decoded.
    """

    session: SessionId
    first: Number
    count: Number
    height: Number
    results: msgspec.Raw


AnyReplyHead = SessionOpened | SessionRefused | SessionClosed | ReplyHead | Deferred | Refusal | Busy | ReadReply

SessionReply = SessionOpened | SessionRefused | SessionClosed | ReplyHead | Deferred | Refusal | Busy
"""Any reply type that is addressed to a client session."""

_decode_head = msgspec.msgpack.Decoder(AnyReplyHead).decode
_decode_results: Callable[[msgspec.Raw], Results] = msgspec.msgpack.Decoder(Results).decode


def decode_reply(payload: bytes | memoryview) -> AnyReplyHead:
    """Decode a reply.

    Raises:
        MalformedMessage: The payload is invalid.
    """
    try:
        head: AnyReplyHead = _decode_head(payload)
    except DECODE_ERRORS as error:
        raise MalformedMessage(f"malformed reply: {error}") from None
    return head


def value_of(result: Result) -> bytes:
    """Unwrap the state machine's return value, or raise its failure as `Rejected` or `CommandFailed`."""
    if not isinstance(result, CommandFailure):
        return result
    raise error_of(result)


def answer_in(body: bytes) -> bytes:
    """Decode a query response and unwrap it with `value_of`.

    Raises:
        MalformedMessage: The response is invalid.
    """
    try:
        return value_of(decode_result(body))
    except DECODE_ERRORS as error:
        raise MalformedMessage(f"malformed query response: {error}") from None


def results_of(reply: ReplyHead) -> tuple[Result, ...]:
    """Decode a reply's results, or return an empty tuple if they are malformed."""
    try:
        return _decode_results(reply.results)
    except DECODE_ERRORS:
        return ()


QUERY_INTERRUPTED = Activity(ActivityCode.SLOW_APPLICATION, QUERY_TOO_SLOW.text)
"""The activity of a `NotReady` whose own query was interrupted, as opposed to one that waited for other code."""


def read_error(refusal: Reason) -> ClientError:
    """Return the exception for a refused read."""
    if refusal.code is RefusalCode.QUERY_TOO_SLOW:
        return NotReady(refusal.text, QUERY_INTERRUPTED)
    return NotReady(refusal.text) if refusal.is_temporary else refusal.error()


def blame_slow_code(error: NotReady | OutcomeUnknown, slow: Activity | None) -> None:
    """Raise a timeout again with slow application code as its cause, if there is any and no other cause is known."""
    if slow is None or error.is_final or error.activity is not None:
        return
    raise reworded(error, f"no answer in time: {slow.text}", slow) from None


def reworded(error: NotReady | OutcomeUnknown, reason: str, activity: Activity) -> ClientError:
    """Copy an error with another explanation, keeping everything that tells the caller which commands to retry."""
    copy = (
        NotReady(reason, activity, is_final=error.is_final)
        if isinstance(error, NotReady)
        else OutcomeUnknown(error.command_id, reason, is_final=error.is_final, activity=activity)
    )
    copy.failures = error.failures
    return copy
