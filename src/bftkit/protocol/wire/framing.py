"""Split a byte stream into frames, and check every length before memory is allocated for it.

A frame is an 8-byte header (magic ``b"bk"``, version, type, payload length as u32 big-endian) and a payload.
`CAPS` limits the payload of each type.
"""

from collections.abc import Iterable, Mapping
from enum import IntEnum
from functools import lru_cache
from struct import Struct as Layout
from typing import Final

import msgspec

from bftkit.errors import FrameTooLarge, WireError

Buffer = bytes | bytearray | memoryview
"""The buffer types that can be sent without copying."""

MAGIC: Final = b"bk"
"""The first two bytes of every frame."""
FRAME_VERSION: Final = 1
"""The frame format version, stored in the third byte of the header."""
HEADER_BYTES: Final = 8
"""The length of a frame's header."""
TYPE_OFFSET: Final = 3
"""Index of the type byte in the header."""
LARGE_PAYLOAD_BYTES: Final = 64 * 1024
"""Size above which a reassembled payload is returned as a view of its buffer, to avoid a copy."""

HELD_BYTES: Final = 256 * 1024
"""Maximum number of bytes buffered between the last handshake frame and the call to `accept`."""

_TLS_RECORDS: Final = (b"\x15\x03", b"\x16\x03")
"""The first bytes of a TLS alert, and of a TLS handshake (RFC 8446 §5.1)."""

_KIB: Final = 1024
_MIB: Final = 1024 * 1024


# The numbers are part of the protocol, so they must not change.
class FrameType(IntEnum):
    """The type of a frame, which determines its size limit and its queue."""

    HELLO = 1
    """The first message that each side sends in the handshake."""
    PROOF = 2
    """The handshake message that carries the sender's signature over both hellos."""
    REFUSE = 3
    """A message that explains why the sender is closing the connection."""
    PING = 4
    """A keepalive probe."""
    PONG = 5
    """The response to a PING."""
    ADDRESSES = 6
    """The address records known to the sending replica."""
    CONTROL = 16
    """Checkpoint votes, status reports and synchronisation requests."""
    VOTE = 17
    """Small engine messages, such as votes."""
    PROPOSAL = 18
    """Proposals and other large engine messages."""
    BODY = 19
    """The body of a batch: a short header and the blob."""
    BULK = 20
    """Snapshot and log chunks for state transfer."""
    TRACE = 21
    """The trace context of a sampled call, sent by a client or a member (see `bftkit.protocol.wire.trace_note`)."""
    GOSSIP = 22
    """A message between an observer and its neighbour, which is a member or another observer."""
    REQUEST = 32
    """A client's commands."""
    REPLY = 33
    """Replies to a client's commands."""
    ADMIN = 34
    """An `AdminRequest` from a client or an operator."""
    ADMIN_REPLY = 35
    """An `AdminResponse` to an ADMIN frame."""
    PIECE = 36
    """A non-final fragment of a REPLY, ADMIN_REPLY or GOSSIP message (see `bftkit.protocol.wire.pieces`)."""


CAPS: Final[dict[FrameType, int]] = {
    # The frames of the handshake are short, because any host that reaches the port can send them.
    FrameType.HELLO: 16 * _KIB,
    FrameType.PROOF: 1 * _KIB,
    FrameType.REFUSE: 4 * _KIB,
    FrameType.PING: 64,
    FrameType.PONG: 64,
    FrameType.ADDRESSES: 64 * _KIB,
    FrameType.CONTROL: 64 * _KIB,
    FrameType.VOTE: 64 * _KIB,
    FrameType.PROPOSAL: 1 * _MIB,
    FrameType.BODY: 1 * _MIB + 10 * _KIB,
    FrameType.BULK: 2 * _MIB,
    FrameType.TRACE: 1 * _KIB,
    FrameType.GOSSIP: 1 * _MIB,
    FrameType.REQUEST: 1 * _MIB + 4 * _KIB,
    FrameType.REPLY: 1 * _MIB,
    FrameType.ADMIN: 1 * _MIB,
    FrameType.ADMIN_REPLY: 1 * _MIB,
    FrameType.PIECE: 1 * _MIB,
}
"""Maximum payload size for each frame type, in bytes."""

HANDSHAKE_FRAMES: Final = frozenset({FrameType.HELLO, FrameType.PROOF, FrameType.REFUSE})
"""Frame types that an unauthenticated peer may send."""
ALL_FRAMES: Final = frozenset(FrameType)
"""All frame types.

A connection accepts only the types allowed for the peer's role.
"""
_ALWAYS = frozenset({FrameType.REFUSE, FrameType.PING, FrameType.PONG})
PEER_FRAMES: Final = _ALWAYS | {
    FrameType.ADDRESSES,
    FrameType.CONTROL,
    FrameType.VOTE,
    FrameType.PROPOSAL,
    FrameType.BODY,
    FrameType.BULK,
    FrameType.TRACE,
}
"""Frame types that replicas may send to each other."""
CLIENT_FRAMES: Final = _ALWAYS | {FrameType.TRACE, FrameType.REQUEST, FrameType.ADMIN}
"""Frame types that a client may send to a replica."""
ADMIN_FRAMES: Final = CLIENT_FRAMES
"""Frame types that an operator may send to a replica."""
REPLY_FRAMES: Final = _ALWAYS | {FrameType.ADDRESSES, FrameType.REPLY, FrameType.ADMIN_REPLY, FrameType.PIECE}
"""Frame types that a replica may send to a client or an operator."""
NEIGHBOUR_FRAMES: Final = _ALWAYS | {FrameType.GOSSIP, FrameType.PIECE}
"""Frame types that an observer and its neighbour may send to each other."""

_HEADER = Layout(">II")
_read_header = _HEADER.unpack_from


def _first_word(frame_type: FrameType) -> int:
    """Return the first four header bytes (magic, version and frame type) as one integer."""
    return int.from_bytes(MAGIC + bytes((FRAME_VERSION, frame_type)))


# Magic, version, type and the permission to send this type are checked with one dictionary lookup: each valid first
# half of a header is a key.
_WORDS: Final = {frame_type: _first_word(frame_type) for frame_type in FrameType}
_KINDS: Final = {word: (frame_type, CAPS[frame_type]) for frame_type, word in _WORDS.items()}
_PROOF_WORD: Final = _WORDS[FrameType.PROOF]
# No header equals this value, as the words in headers are unsigned.
_NEVER: Final = -1


class Frame(msgspec.Struct, frozen=True, gc=False):
    """One received frame."""

    type: FrameType
    """The type from the frame's header."""
    payload: bytes | memoryview
    """The frame's payload.

    A large payload that arrived in several chunks is a read-only view, to avoid a copy.
    """


def frame_header(frame_type: FrameType, payload_bytes: int) -> bytes:
    """Encode a frame header.

    Raises:
        FrameTooLarge: The payload exceeds the limit for the frame type.
    """
    # The receiver would close the connection, so report the error to the sender instead.
    if payload_bytes > CAPS[frame_type]:
        raise _too_large(frame_type, payload_bytes, CAPS[frame_type])
    return _HEADER.pack(_WORDS[frame_type], payload_bytes)


def message_header(frame_type: FrameType, payload_bytes: int) -> bytes:
    """Return a header without checking the size limit, for a message that `pieces_of` will split into frames."""
    return _HEADER.pack(_WORDS[frame_type], payload_bytes)


def encode_frame(frame_type: FrameType, *buffers: Buffer) -> list[Buffer]:
    """Return a frame as a list of buffers, header first, without copying the payload."""
    return [frame_header(frame_type, sum(map(len, buffers))), *buffers]


class FrameDecoder:
    """Converts the chunks of a stream into frames, sans-I/O.

    Frames that are complete in a chunk are sliced out of it. The payload of a partial frame is collected in one buffer
    of the announced (and checked) size, so that chunks are never concatenated.

    With ``HANDSHAKE_FRAMES`` the decoder stops after a PROOF, as the following bytes belong to the established
    connection: `accept` sets the types that it may carry, and returns the frames that have already arrived.

    After an error, or `end`, the decoder is unusable, and the connection must be closed.
    """

    __slots__ = ("_buffer", "_error", "_filled", "_held", "_kinds", "_pause", "_rest", "_type")

    def __init__(self, accepted: Iterable[FrameType] = ALL_FRAMES) -> None:
        accepted = frozenset(accepted)
        self._kinds = _kinds_of(accepted)
        self._pause = _PROOF_WORD if accepted <= HANDSHAKE_FRAMES else _NEVER
        # Bytes received after the last handshake frame and held until `accept`; None at any other time.
        self._held: bytes | None = None
        # The start of a header that has not arrived completely. A partial payload is in `_buffer` instead.
        self._rest = b""
        self._buffer: bytearray | None = None
        self._filled = 0
        self._type = FrameType.PING
        self._error: WireError | None = None

    @property
    def in_frame(self) -> bool:
        """Return whether a frame has been partially received, so that the caller can enforce a deadline."""
        return self._buffer is not None or bool(self._rest)

    @property
    def pending_bytes(self) -> int:
        """Return how many bytes of the incomplete frame have arrived, including its header."""
        held = len(self._held) if self._held is not None else 0
        if self._buffer is not None:
            return HEADER_BYTES + self._filled + held
        return len(self._rest) + held

    @property
    def reserved_bytes(self) -> int:
        """Return the size of the buffer for the incomplete frame."""
        return len(self._buffer or b"")

    @property
    def missing_bytes(self) -> int:
        """Return how many bytes of the incomplete frame's payload have not arrived yet."""
        return 0 if self._buffer is None else len(self._buffer) - self._filled

    def accept(self, accepted: Iterable[FrameType]) -> list[Frame]:
        """Set the allowed frame types, and return the frames that arrived after the handshake."""
        self._kinds = _kinds_of(frozenset(accepted))
        self._pause = _NEVER
        held, self._held = self._held, None
        # The decoder has not looked at these bytes yet. They may only contain what the peer's role permits.
        return self.feed(held) if held else []

    def feed(self, data: Buffer) -> list[Frame]:
        """Return the frames that this chunk completes.

        Raises:
            FrameTooLarge: A header announces a payload above the limit of its type.
            WireError: A header is malformed. In both cases the chunk's earlier frames are dropped.
        """
        # After an error the decoder cannot know where the next frame begins.
        if self._error is not None:
            raise self._error
        if self._held is not None:
            # The handshake has ended, but `accept` was not called yet. A correct caller reads nothing before that.
            self._held += bytes(data)
            if len(self._held) > HELD_BYTES:
                raise FrameTooLarge(f"received more than {HELD_BYTES} bytes before the handshake finished")
            return []
        try:
            frames: list[Frame] = []
            if self._rest or self._buffer is not None or type(data) is not bytes:
                self._feed(data, frames)
            else:
                self._scan(data, 0, frames)
        except WireError as error:
            self.end(error)
            raise
        return frames

    def end(self, error: WireError) -> None:
        """Free any partial frame, and make all later calls to `feed` raise `error`."""
        self._error = error
        self._buffer, self._rest = None, b""

    def _feed(self, data: Buffer, frames: list[Frame]) -> None:
        start = 0
        if self._rest or self._buffer is not None:
            start = self._resume(data, frames)
            # The chunk ended within the partial frame, or within its header.
            if self._buffer is not None or self._rest:
                return
            # The PROOF began in an earlier chunk, so `_scan` does not see it. The decoder must stop here just as it
            # does there.
            if frames and frames[0].type is FrameType.PROOF and self._pause != _NEVER:
                self._held = bytes(data[start:])
                return
        if type(data) is not bytes:
            # The caller may reuse its buffer, and frames must not change after they were returned.
            data, start = bytes(data[start:]), 0
        self._scan(data, start, frames)

    def _scan(self, data: bytes, start: int, frames: list[Frame]) -> None:
        """Slice complete frames out of the chunk.

        This is the hot loop.
        """
        # Local names are faster than attributes, and this loop runs for every message of every peer.
        kinds, pause, append, read, frame = self._kinds, self._pause, frames.append, _read_header, Frame
        size = len(data)
        last_header = size - HEADER_BYTES
        while start <= last_header:
            word, length = read(data, start)
            try:
                frame_type, cap = kinds[word]
            except KeyError:
                raise _bad_header(data[start : start + HEADER_BYTES]) from None
            # Check the length before `_begin` allocates a buffer: eight bytes from a peer could otherwise reserve 4
            # GiB.
            if length > cap:
                raise _too_large(frame_type, length, cap)
            start += HEADER_BYTES
            end = start + length
            if end > size:
                self._begin(frame_type, length)
                self._gather(memoryview(data), start)
                return
            append(frame(frame_type, data[start:end]))
            start = end
            if word == pause:
                self._held = data[start:]
                return
        self._rest = data[start:]

    def _resume(self, data: Buffer, frames: list[Frame]) -> int:
        """Continue the previous chunk's partial frame, and return the offset of the next frame in `data`."""
        start = 0
        if self._rest:
            start = HEADER_BYTES - len(self._rest)
            self._rest += bytes(data[:start])
            if len(self._rest) < HEADER_BYTES:
                return len(data)
            header, self._rest = self._rest, b""
            word, length = _read_header(header)
            if word not in self._kinds:
                raise _bad_header(header)
            frame_type, cap = self._kinds[word]
            if length > cap:
                raise _too_large(frame_type, length, cap)
            self._begin(frame_type, length)
        start = self._gather(memoryview(data), start)
        buffer = self._buffer
        if buffer is not None and self._filled == len(buffer):
            self._buffer = None
            large = len(buffer) > LARGE_PAYLOAD_BYTES
            frames.append(Frame(self._type, memoryview(buffer).toreadonly() if large else bytes(buffer)))
        return start

    def _begin(self, frame_type: FrameType, length: int) -> None:
        """Allocate the payload buffer. The caller must have validated the length."""
        self._type = frame_type
        self._buffer = bytearray(length)
        self._filled = 0

    def _gather(self, data: memoryview, start: int) -> int:
        """Copy payload bytes from the chunk into the buffer, and return the offset of the first unconsumed byte."""
        buffer = self._buffer
        if buffer is None:
            return start
        end = min(len(data), start + len(buffer) - self._filled)
        filled = self._filled + end - start
        buffer[self._filled : filled] = data[start:end]
        self._filled = filled
        return end


@lru_cache
def _kinds_of(accepted: frozenset[FrameType]) -> Mapping[int, tuple[FrameType, int]]:
    # The cache of this function lets all connections of one role share a table.
    words = {_WORDS[frame_type] for frame_type in accepted}
    return {word: kind for word, kind in _KINDS.items() if word in words}


def _too_large(frame_type: FrameType, length: int, cap: int) -> FrameTooLarge:
    return FrameTooLarge(f"a {frame_type.name} frame of {length} bytes exceeds the limit of {cap}")


def _bad_header(header: bytes) -> WireError:
    if header[:2] in _TLS_RECORDS:
        return WireError("only one side speaks TLS; use the same `insecure` setting on both sides")
    if header[:2] != MAGIC:
        return WireError(f"not a bftkit frame: it starts with {header[:2].hex()}")
    if header[2] != FRAME_VERSION:
        return WireError(f"unsupported frame version {header[2]}; this side speaks {FRAME_VERSION}")
    if _KINDS.get(int.from_bytes(header[:4])) is None:
        return WireError(f"unknown frame type {header[3]}")
    return WireError(f"a {FrameType(header[3]).name} frame is not accepted on this connection")
