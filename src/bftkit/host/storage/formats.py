"""Check the format versions of a node's log and snapshots before recovery changes any of their files."""

from bftkit.errors import StorageError
from bftkit.host.storage.atomic_write import join
from bftkit.host.storage.file_header import PREAMBLE_BYTES, check_preamble
from bftkit.host.storage.interface import Storage
from bftkit.host.storage.snapshots import file as snapshot_file
from bftkit.host.storage.wal import durable_mark, segment

_KINDS = tuple((kind.MAGIC, kind.VERSION) for kind in (segment, durable_mark, snapshot_file))


def check_formats(storage: Storage, *directories: str) -> None:
    """Raise `UnsupportedFormat` if a file in these directories has a format version that this release cannot read.

    This check modifies nothing. It must precede recovery, which truncates the log's tail and deletes temporary files
    before it reads the first snapshot.
    """
    for directory in filter(storage.exists, directories):
        for name in storage.list(directory):
            path = join(directory, name)
            try:
                preamble = storage.read(path, 0, PREAMBLE_BYTES)
            except StorageError:
                # Recovery reads the file again if it is needed, and then reports the error with its consequences.
                continue
            for magic, version in _KINDS:
                check_preamble(preamble, magic, version, path)
