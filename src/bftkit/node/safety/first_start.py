"""Create the log on a node's first start, and refuse to start if the log is later lost.

The first start creates the log, syncs it, and only then writes the `started` marker file. A completely empty data
directory is refused if `node.has_run` is set. Otherwise, detecting the loss is left to the other members; see
`bftkit.replication.replica.rollback.tracker`.
"""

import os
from hashlib import sha256
from pathlib import Path

from bftkit.core.epoch import Genesis
from bftkit.errors import ConfigurationError
from bftkit.host.platform import sync_directory
from bftkit.host.storage.interface import Storage
from bftkit.host.storage.plain_file import replace_file
from bftkit.host.storage.wal.log import SEGMENT_BYTES, Log
from bftkit.host.storage.wal.segment import list_segments
from bftkit.node.failpoints.failpoints import Hit, ignore_hit
from bftkit.replication.replica.records import RecordKind

STARTED_FILE = "started"
"""Marker file which records that a log was created in the data directory."""
_CONTENT = b"A node has run in this directory. It refuses to start here without its log.\n"


def identity_of(genesis: Genesis, name: str) -> bytes:
    """Return 32 bytes that bind a node's log to its cluster, first epoch and name."""
    return sha256(b"bftkit/node\x00" + genesis.digest() + name.encode()).digest()


class FirstStart:
    """Tracks whether a node has ever started in a data directory."""

    def __init__(self, data: Path, *, has_run: bool = False) -> None:
        """Initialize the tracker for the data directory `data`.

        `has_run` is the `node.has_run` setting, which survives the loss of the data directory.
        """
        self._data = data
        self._has_run = has_run

    def is_allowed(self) -> bool:
        """Return whether this is the first start, so that a new log may be created."""
        return not self._has_run and not (self._data / STARTED_FILE).is_file()

    def refusal(self) -> ConfigurationError:
        """Return the error for a missing log, including recovery instructions."""
        return ConfigurationError(
            f"the data directory {self._data} holds no log, although this identity has run before. A replica that has "
            "lost its votes could break the cluster's safety, so it does not start. Replace this member with one "
            "that has a new identity: `bftkit cluster replace`. A backup does not help: it lacks the newest votes. "
            "If you have deleted the data of the whole cluster, create a new one: `bftkit testnet new`."
        )

    def mark_started(self) -> None:
        """Durably record the first start.

        The log must already be durable.

        Raises:
            ConfigurationError: The marker file cannot be written.
        """
        replace_file(self._data / STARTED_FILE, _CONTENT)
        # Also sync the data directory's entry in its parent. If the parent is not writable, as on a read-only mount,
        # the entry existed before the node ran.
        if os.access(self._data.parent, os.R_OK | os.W_OK):
            sync_directory(str(self._data.parent))


def open_log(
    storage: Storage,
    directory: str,
    identity: bytes,
    first: FirstStart | None,
    hit: Hit = ignore_hit,
    *,
    segment_bytes: int = SEGMENT_BYTES,
) -> Log:
    """Open a node's log, creating the log only on the node's first start.

    `first` is None for an in-memory node, which may always create a log because its identity does not outlive its
    storage. Damaged batch bodies are tolerated because they can be fetched from other members.

    Raises:
        ConfigurationError: The log is missing, and this is not the first start.
        StorageError: The log cannot be opened (see `Log.open`).
    """
    may_create = first is None or first.is_allowed()
    if first is not None and not may_create and not _holds_log(storage, directory):
        raise first.refusal()
    log = Log.open(
        storage,
        directory,
        identity,
        segment_bytes=segment_bytes,
        indexed_kinds=(RecordKind.BODY,),
        replaceable_kinds=(RecordKind.BODY,),
        create=may_create,
    )
    if first is not None and may_create:
        try:
            hit("node.before_first_start")
            first.mark_started()
            hit("node.after_first_start")
        except BaseException:
            log.close()
            raise
    return log


def _holds_log(storage: Storage, directory: str) -> bool:
    return storage.exists(directory) and bool(list_segments(storage, directory))
