"""The preamble of every binary file: its kind and the version of its format, in sixteen bytes.

Its layout never changes, so that any version of bftkit can recognise the files of a newer one instead of misreading
them. The preamble has a checksum of its own, so that a damaged version number is not taken for a newer version.
"""

import struct
import zlib

from bftkit.errors import UnsupportedFormat

_PREAMBLE = struct.Struct(">8sHHI")

PREAMBLE_BYTES = _PREAMBLE.size
"""Magic (8), version (2), zero (2), CRC-32 of these twelve (4)."""
_NAMES = {b"bftwal\0\0": "the log", b"bftslot\0": "the log's mark", b"bftsnap\0": "snapshots", b"bftback\0": "backups"}


def other_format(kind: str, found: int, own: int, otherwise: str = "") -> str:
    """Return what an operator is told about a file of another version; the name of the file goes before it.

    `otherwise` is a second way out for an older file.
    """
    age, advice = "older", "no release converts it, so use the one that wrote it" + (otherwise and f", or {otherwise}")
    if found > own:
        age, advice = "newer", "use the version of bftkit that wrote it, or a later one"
    return f"has format {found} of {kind}, {age} than the {own} that this bftkit reads: {advice}"


def encode_preamble(magic: bytes, version: int) -> bytes:
    """Return the preamble of a file of this kind; `magic` has eight bytes."""
    head = _PREAMBLE.pack(magic, version, 0, 0)[:-4]
    return head + zlib.crc32(head).to_bytes(4, "big")


def check_preamble(data: bytes, magic: bytes, version: int, path: str) -> bool:
    """Return whether `data` begins with an intact preamble of this kind; False means that the file is damaged.

    A file of another kind also counts as damaged: a faulty disk may return the content of another file.

    Raises:
        UnsupportedFormat: the preamble is intact and names another version.
    """
    if len(data) < PREAMBLE_BYTES:
        return False
    found_magic, found_version, _, checksum = _PREAMBLE.unpack_from(data)
    if checksum != zlib.crc32(data[: PREAMBLE_BYTES - 4]) or found_magic != magic:
        return False
    # The checksum was right, so this is a real version number and not damage.
    if found_version != version:
        problem = other_format(_NAMES.get(magic, "its kind"), found_version, version, "make a new cluster")
        raise UnsupportedFormat(f"{path} {problem}", path)
    return True
