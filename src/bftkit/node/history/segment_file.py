"""The format of a history file: a preamble, followed by one record per block.

A record ends with its own length, so the first and last blocks of a file can be identified without reading the rest.
"""

import struct
import zlib
from collections.abc import Iterable, Iterator

import msgspec

from bftkit.app.execution.blocks import BlockSummary, StoredBlock
from bftkit.core.ids import DECODE_ERRORS, canonical
from bftkit.errors import StorageError
from bftkit.host.storage.file_header import PREAMBLE_BYTES, encode_preamble
from bftkit.host.storage.interface import Storage

MAGIC, VERSION = b"bfthist\0", 2
PREAMBLE = encode_preamble(MAGIC, VERSION)

_HEADER = struct.Struct(">III")
"""The record header: the CRC-32 of the summary, the CRC-32 of the body, and the length of the summary."""
_TRAILER = struct.Struct(">Q")
_MAX_SUMMARY_BYTES = 1_024
_decode_summary = msgspec.msgpack.Decoder(BlockSummary).decode


def encode_records(blocks: Iterable[StoredBlock]) -> bytes:
    """Return the records of consecutive blocks."""
    parts: list[bytes] = []
    for summary, body in blocks:
        head = canonical(summary)
        start = _HEADER.pack(zlib.crc32(head), zlib.crc32(body), len(head)) + head
        parts += start, body, _TRAILER.pack(len(start) + len(body) + _TRAILER.size)
    return b"".join(parts)


def _summary_at(data: bytes, offset: int) -> BlockSummary | None:
    if offset + _HEADER.size > len(data):
        return None
    checksum, _, length = _HEADER.unpack_from(data, offset)
    head = data[offset + _HEADER.size : offset + _HEADER.size + length]
    try:
        return _decode_summary(head) if zlib.crc32(head) == checksum else None
    except DECODE_ERRORS:  # zeros have a valid checksum
        return None


def decode_records(data: bytes, height: int) -> Iterator[tuple[StoredBlock, int]]:
    """Yield the blocks of a file that starts at `height`, with their end offsets, up to the first damaged record."""
    offset = PREAMBLE_BYTES
    while (summary := _summary_at(data, offset)) is not None and summary.header.height == height:
        _, checksum, length = _HEADER.unpack_from(data, offset)
        start = offset + _HEADER.size + length
        body = data[start : start + summary.body_bytes]
        offset, height = start + summary.body_bytes + _TRAILER.size, height + 1
        if offset > len(data) or zlib.crc32(body) != checksum:
            return
        yield (summary, body), offset


def read_ends(storage: Storage, path: str) -> tuple[BlockSummary, BlockSummary] | None:
    """Return the first and last blocks of a file, or None if only reading the whole file can determine them."""
    try:
        size = storage.size(path)
        last = size - int.from_bytes(storage.read(path, max(0, size - _TRAILER.size), _TRAILER.size))
        if last < PREAMBLE_BYTES:
            return None
        oldest, newest = (_summary_at(storage.read(path, at, _MAX_SUMMARY_BYTES), 0) for at in (PREAMBLE_BYTES, last))
    except StorageError:  # the caller reports the error when it reads the whole file
        return None
    return None if oldest is None or newest is None else (oldest, newest)


def encode_file(blocks: Iterable[StoredBlock]) -> bytes:
    """Return the content of a file with these consecutive blocks."""
    return PREAMBLE + encode_records(blocks)
