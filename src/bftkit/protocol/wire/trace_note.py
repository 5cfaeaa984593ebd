"""Trace notes, which associate a sampled call's W3C trace context with the call's request or batch.

Trace notes are not covered by any signature or digest, and consensus does not depend on them. Any client or member can
write a note, so a malformed note is ignored without closing the connection or failing the command.
"""

import re
from typing import Annotated, Final

import msgspec

from bftkit.core.bounds import Digest, Text
from bftkit.core.ids import DECODE_ERRORS
from bftkit.protocol.wire.framing import Buffer, FrameType, frame_header

STATE_CHARACTERS: Final = 512
"""Maximum length of a propagated `tracestate`, as recommended by W3C Trace Context §3.3.1.5."""
STATE_ENTRIES: Final = 32
"""Maximum number of entries in a `tracestate` (W3C Trace Context §3.3.1.1)."""

_SAMPLED_PARENT = re.compile(r"00-(?!0{32})[0-9a-f]{32}-(?!0{16})[0-9a-f]{16}-[0-9a-f][13579bdf]")
_STATE_ENTRY = re.compile(
    r"(?:[a-z][-a-z0-9_*/]{0,255}|[a-z0-9][-a-z0-9_*/]{0,240}@[a-z][-a-z0-9_*/]{0,13})=[ -+\--<>-~]{1,256}(?<! )"
)


class TraceContext(msgspec.Struct, frozen=True, array_like=True, forbid_unknown_fields=True, gc=False):
    """The values of the two W3C Trace Context headers."""

    traceparent: Text
    tracestate: Text = ""


class TraceNote(msgspec.Struct, frozen=True, array_like=True, forbid_unknown_fields=True, gc=False):
    """Associates a request or batch with the trace context of a sampled call."""

    subject: Digest
    """The digest of the traced request in a client's note, or of the traced batch in a member's note."""
    context: TraceContext
    client: Annotated[bytes, msgspec.Meta(max_length=32)] = b""
    """The caller's public key, which is set only in notes sent by members."""


_decode = msgspec.msgpack.Decoder(TraceNote).decode


def encode_note(note: TraceNote) -> bytes:
    """Encode a trace note as the payload of a TRACE frame."""
    return msgspec.msgpack.encode(note)


def note_frame(payload: bytes) -> bytes:
    """Wrap an encoded note in a TRACE frame."""
    return frame_header(FrameType.TRACE, len(payload)) + payload


def decode_note(payload: Buffer) -> TraceNote | None:
    """Decode a note, or return None if it is malformed or not sampled.

    An invalid `tracestate` is dropped.
    """
    try:
        note = _decode(payload)
    except DECODE_ERRORS:
        return None
    context = note.context
    if not _SAMPLED_PARENT.fullmatch(context.traceparent):
        return None
    if context.tracestate and not is_valid_state(context.tracestate):
        return TraceNote(note.subject, TraceContext(context.traceparent), note.client)
    return note


def is_valid_state(tracestate: str) -> bool:
    """Return whether a `tracestate` is within the size limits and has valid entries with unique keys."""
    entries = tracestate.split(",")
    if len(tracestate) > STATE_CHARACTERS or len(entries) > STATE_ENTRIES:
        return False
    keys = {entry.partition("=")[0] for entry in entries}
    return len(keys) == len(entries) and all(map(_STATE_ENTRY.fullmatch, entries))
