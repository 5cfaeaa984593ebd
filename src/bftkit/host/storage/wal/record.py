"""One record of the log: 72 bytes of header, then the payload.

::

    marker 4 | payload length 4 | kind 1 | zero 3 | epoch 8 | index 8 | durable 8 | previous 16 | check 16 | crc 4

`check` is the first half of SHA-256(salt, all fields before it, SHA-256(payload)). It is both the checksum of the
record and its link in the hash chain: the next record holds it as `previous`. As the checksum covers index, previous
record and the salt of the file, it also detects a record that the disk has written to or read from the wrong place,
and an outdated one. It covers the payload by its digest, so a payload whose digest is known is not hashed again.

`crc` is a CRC-32 of the header, started from the salt. It shows that the length is right before the payload is read,
and recovery searches damaged files for intact headers by it. The salt is random for each segment and never leaves the
machine, so an attacker cannot send a payload that contains a valid header.

`durable` is the highest index that was durable when the record was written. If an earlier record is damaged, this
proves that it was durable once.
"""

import hashlib
import struct
import zlib
from collections.abc import Iterable

import msgspec

from bftkit.host.storage.interface import Buffer

MARKER = b"\xb5rec"
# Half a digest is enough against accidents. Against an attacker who can write to the disk, no checksum beside the data
# helps (decision 0004).
CHECK_BYTES = 16
SALT_BYTES = 16
MAX_PAYLOAD_BYTES = 64 * 1024 * 1024

# `_FIELDS` are the fields that the check covers; `_HEADER` is the whole header.
_FIELDS = struct.Struct(">4sIB3xQQQ16s")
_HEADER = struct.Struct(">4sIB3xQQQ16s16sI")
_CRC = struct.Struct(">I")
HEADER_BYTES = _HEADER.size
_CRC_OFFSET = HEADER_BYTES - _CRC.size


class Record(msgspec.Struct, frozen=True, gc=False):
    """A record of the log."""

    index: int
    """Place in the log, counted from 1."""
    kind: int
    """0 to 255; the caller defines the meaning."""
    epoch: int
    """The epoch in which it was written."""
    payload: bytes
    """Content, opaque to the log."""


class RecordHeader(msgspec.Struct, frozen=True, gc=False):
    """A header with a valid CRC, as read from the disk."""

    length: int
    kind: int
    epoch: int
    index: int
    durable: int
    previous: bytes
    check: bytes


class RecordCodec:
    """Encodes and verifies the records of one segment, which share a salt."""

    __slots__ = ("_crc_start", "_salt")

    def __init__(self, salt: bytes) -> None:
        self._salt = salt
        # The CRC of each header continues from here, so a header of another segment does not pass.
        self._crc_start = zlib.crc32(salt)

    def encode_header(
        self, kind: int, epoch: int, index: int, durable: int, previous: bytes, length: int, payload_digest: bytes
    ) -> tuple[bytes, bytes]:
        """Return the encoded header, and the check of the record."""
        fields = _FIELDS.pack(MARKER, length, kind, epoch, index, durable, previous)
        check = hashlib.sha256(self._salt + fields + payload_digest).digest()[:CHECK_BYTES]
        head = fields + check
        return head + _CRC.pack(zlib.crc32(head, self._crc_start)), check

    def decode_header(self, data: bytes, offset: int = 0) -> RecordHeader | None:
        """Return the header at `offset`, or None if there is no intact one."""
        if len(data) - offset < HEADER_BYTES:
            return None
        marker, length, kind, epoch, index, durable, previous, check, crc = _HEADER.unpack_from(data, offset)
        if marker != MARKER or crc != zlib.crc32(data[offset : offset + _CRC_OFFSET], self._crc_start):
            return None
        return RecordHeader(length, kind, epoch, index, durable, previous, check)

    def verify(self, header: RecordHeader, payload_digest: bytes) -> bool:
        """Return whether the check of the header matches a payload with this SHA-256 digest."""
        fields = _FIELDS.pack(
            MARKER, header.length, header.kind, header.epoch, header.index, header.durable, header.previous
        )
        return hashlib.sha256(self._salt + fields + payload_digest).digest()[:CHECK_BYTES] == header.check


def sha256_of(buffers: Iterable[Buffer]) -> bytes:
    """Return the SHA-256 digest of all buffers together."""
    state = hashlib.sha256()
    for buffer in buffers:
        state.update(buffer)
    return state.digest()
