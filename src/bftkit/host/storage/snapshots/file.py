"""The format of a snapshot file.

::

    preamble | data in chunks of 256 KiB | manifest | chunk digests (32 each) | trailer 88

The trailer holds the height, all lengths, the SHA-256 digest of the data, and a second digest that covers the manifest,
the chunk digests and the trailer's own fields. It comes last because the data is streamed before its length is known.
"""

import hashlib
import struct
from collections.abc import Iterable, Iterator

import msgspec

from bftkit.host.storage.file_header import PREAMBLE_BYTES, check_preamble, encode_preamble
from bftkit.host.storage.interface import Buffer, Storage

MAGIC = b"bftsnap\0"
VERSION = 3
CHUNK_BYTES = 256 * 1024
DIGEST_BYTES = 32

_TRAILER = struct.Struct(">QQII32s")
_TRAILER_BYTES = _TRAILER.size + DIGEST_BYTES


class SnapshotInfo(msgspec.Struct, frozen=True):
    """Metadata of a verified snapshot."""

    height: int
    """Height of the last executed batch."""
    manifest: bytes
    """Opaque metadata supplied by the caller, such as the snapshot's certificate."""
    total_bytes: int
    """Size of the snapshot data in bytes."""
    digest: bytes
    """SHA-256 digest of the data."""
    chunk_digests: tuple[bytes, ...]
    """SHA-256 digest of each chunk.

    All chunks but the last have the same length.
    """


def encode_end(info: SnapshotInfo) -> bytes:
    """Encode the end of a snapshot file: manifest, chunk digests and trailer."""
    fields = (info.height, info.total_bytes, len(info.manifest), len(info.chunk_digests), info.digest)
    meta = info.manifest + b"".join(info.chunk_digests) + _TRAILER.pack(*fields)
    return meta + hashlib.sha256(meta).digest()


def read_snapshot(storage: Storage, path: str, height: int, chunk_bytes: int) -> SnapshotInfo | str:
    """Verify a snapshot file and return its metadata, or a description of the damage.

    Raises:
        UnsupportedFormat: The file has an unsupported format version.
    """
    size = storage.size(path)
    preamble = storage.read(path, 0, PREAMBLE_BYTES)
    # A faulty disk may return the content of a different file. Treat that as damage, not as an unsupported format.
    if not preamble.startswith(MAGIC) or not check_preamble(preamble, MAGIC, VERSION, path):
        return "its preamble is damaged"
    trailer = storage.read(path, max(size - _TRAILER_BYTES, 0), _TRAILER_BYTES)
    if len(trailer) < _TRAILER_BYTES:
        return "it is truncated"
    found, total_bytes, manifest_bytes, chunks, digest = _TRAILER.unpack_from(trailer)
    meta_bytes = manifest_bytes + chunks * DIGEST_BYTES
    # The trailer is still unverified, so check its lengths against the file size before using them to read.
    if PREAMBLE_BYTES + total_bytes + meta_bytes + _TRAILER_BYTES != size or found != height:
        return "its trailer is damaged"
    meta = storage.read(path, PREAMBLE_BYTES + total_bytes, meta_bytes)
    if hashlib.sha256(meta + trailer[: _TRAILER.size]).digest() != trailer[_TRAILER.size :]:
        return "its manifest, chunk digests or trailer are damaged"
    digests = tuple(meta[at : at + DIGEST_BYTES] for at in range(manifest_bytes, meta_bytes, DIGEST_BYTES))
    whole = hashlib.sha256()
    for number, expected in enumerate(digests):
        start = number * chunk_bytes
        data = storage.read(path, PREAMBLE_BYTES + start, min(chunk_bytes, total_bytes - start))
        # The digest of all data would reveal damage too, but not where it is.
        if hashlib.sha256(data).digest() != expected:
            return f"chunk {number} is damaged"
        whole.update(data)
    if whole.digest() != digest:
        return "its data is damaged"
    return SnapshotInfo(height, meta[:manifest_bytes], total_bytes, digest, digests)


class SnapshotWriter:
    """Encodes a stream of arbitrarily sized buffers as a snapshot file."""

    def __init__(self, height: int, manifest: bytes, chunk_bytes: int) -> None:
        self._height = height
        self._manifest = manifest
        self._chunk_bytes = chunk_bytes
        self._whole = hashlib.sha256()
        self._digests: list[bytes] = []
        self._total = 0

    def content(self, parts: Iterable[Buffer]) -> Iterator[bytes]:
        """Yield the content of the file, from the preamble to the trailer."""
        yield encode_preamble(MAGIC, VERSION)
        for chunk in in_chunks(parts, self._chunk_bytes):
            self._whole.update(chunk)
            self._digests.append(hashlib.sha256(chunk).digest())
            self._total += len(chunk)
            yield chunk
        yield encode_end(self.info())

    def info(self) -> SnapshotInfo:
        """Return the metadata of the snapshot, once `content` is exhausted."""
        return SnapshotInfo(self._height, self._manifest, self._total, self._whole.digest(), tuple(self._digests))


def in_chunks(parts: Iterable[Buffer], chunk_bytes: int) -> Iterator[bytes]:
    """Split a stream of buffers into chunks of `chunk_bytes` bytes.

    The last chunk may be shorter.
    """
    pending = bytearray()
    for part in parts:
        # Parts may be much longer than a chunk. Slices of a view do not copy the rest each time.
        view = memoryview(part)
        while view:
            taken = view[: chunk_bytes - len(pending)]
            pending += taken
            view = view[len(taken) :]
            if len(pending) == chunk_bytes:
                yield bytes(pending)
                pending.clear()
    if pending:
        yield bytes(pending)
