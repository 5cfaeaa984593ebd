"""The format of a snapshot file.

::

    preamble | height 8 | manifest | SHA-256 of the height and the manifest 32

The state itself is in the database that the manifest names.
"""

from hashlib import sha256

import msgspec

from bftkit.core.ids import DIGEST_BYTES
from bftkit.host.storage.file_header import PREAMBLE_BYTES, check_preamble, encode_preamble
from bftkit.host.storage.interface import Storage

MAGIC = b"bftsnap\0"
VERSION = 4

_HEIGHT_BYTES = 8


class SnapshotInfo(msgspec.Struct, frozen=True):
    """The content of a verified snapshot file."""

    height: int
    """Height of the last executed batch."""
    manifest: bytes
    """Opaque metadata supplied by the caller, such as the snapshot's certificate."""


def encode_snapshot(info: SnapshotInfo) -> bytes:
    """Return the content of a snapshot file."""
    body = info.height.to_bytes(_HEIGHT_BYTES) + info.manifest
    return encode_preamble(MAGIC, VERSION) + body + sha256(body).digest()


def read_snapshot(storage: Storage, path: str, height: int) -> SnapshotInfo | str:
    """Verify a snapshot file and return its content, or a description of the damage.

    Raises:
        UnsupportedFormat: The file has an unsupported format version.
    """
    preamble = storage.read(path, 0, PREAMBLE_BYTES)
    # A faulty disk may return the content of a different file. Treat that as damage, not as an unsupported format.
    if not preamble.startswith(MAGIC) or not check_preamble(preamble, MAGIC, VERSION, path):
        return "its preamble is damaged"
    data = storage.read(path, PREAMBLE_BYTES, storage.size(path) - PREAMBLE_BYTES)
    body, digest = data[:-DIGEST_BYTES], data[-DIGEST_BYTES:]
    if sha256(body).digest() != digest:
        return "its manifest is damaged"
    if (found := int.from_bytes(body[:_HEIGHT_BYTES])) != height:
        return f"it belongs to height {found}"
    return SnapshotInfo(height, body[_HEIGHT_BYTES:])
