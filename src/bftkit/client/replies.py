"""Replies of replicas, decoded only as far as needed to count them: results stay encoded until a quorum agrees."""

from collections.abc import Callable

import msgspec

from bftkit.app.execution.requests import (
    Busy,
    CommandFailure,
    Deferred,
    ReadReply,
    Refusal,
    ReplyMessage,
    Result,
    Results,
    SessionClosed,
    SessionId,
    SessionOpened,
    decode_result,
)
from bftkit.core.bounds import Number
from bftkit.core.ids import DECODE_ERRORS
from bftkit.errors import CommandFailed, MalformedMessage, Rejected


class ReplyHead(ReplyMessage, frozen=True, tag=1):
    """A `Reply` with encoded results: of f + 1 equal replies, only one is decoded further."""

    session: SessionId
    first: Number
    count: Number
    height: Number
    results: msgspec.Raw


AnyReplyHead = SessionOpened | SessionClosed | ReplyHead | Deferred | Refusal | Busy | ReadReply

SessionReply = SessionOpened | SessionClosed | ReplyHead | Deferred | Refusal | Busy
"""The replies that belong to a session."""

_decode_head = msgspec.msgpack.Decoder(AnyReplyHead).decode
_decode_results: Callable[[msgspec.Raw], Results] = msgspec.msgpack.Decoder(Results).decode


def decode_reply(payload: bytes | memoryview) -> AnyReplyHead:
    """Decode a reply; raises `MalformedMessage` for any other bytes."""
    try:
        head: AnyReplyHead = _decode_head(payload)
    except DECODE_ERRORS as error:
        raise MalformedMessage(f"not a reply: {error}") from None
    return head


def value_of(result: Result) -> bytes:
    """Return what the state machine has returned; raise `Rejected` or `CommandFailed` if it has raised."""
    if not isinstance(result, CommandFailure):
        return result
    raise CommandFailed(result.kind, result.reason) if result.kind else Rejected(result.reason)


def answer_in(body: bytes) -> bytes:
    """Return the answer in a response to "query" or "read"; raise as `value_of`, or `MalformedMessage`."""
    try:
        return value_of(decode_result(body))
    except DECODE_ERRORS as error:
        raise MalformedMessage(f"not an answer to a query: {error}") from None


def results_of(reply: ReplyHead) -> tuple[Result, ...]:
    """Decode the results; returns an empty tuple if they are malformed."""
    try:
        return _decode_results(reply.results)
    except DECODE_ERRORS:
        return ()
