"""Create the log at the first start in a data folder, and refuse a data folder that has lost only its log.

The first start creates the log, makes it durable, and only then writes the file `started` beside it. A folder that is
empty altogether is refused with the setting `node.has_run`. Without that, the other members judge it: see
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
from bftkit.node.failpoints.failpoints import Hit, pass_by
from bftkit.replication.replica.records import RecordKind

STARTED_FILE = "started"
"""Name of the file in a data folder that says that the folder has had a log."""
_CONTENT = b"A node has run in this folder. It refuses to start here without its log.\n"


def identity_of(genesis: Genesis, name: str) -> bytes:
    """Return 32 bytes that bind a node's log to its cluster, first epoch and name."""
    return sha256(b"bftkit/node\x00" + genesis.digest() + name.encode()).digest()


class FirstStart:
    """Whether a node has ever started in one data folder."""

    def __init__(self, data: Path, *, has_run: bool = False) -> None:
        """`has_run` is the setting of that name: it outlasts the loss of the whole folder."""
        self._data = data
        self._has_run = has_run

    def is_allowed(self) -> bool:
        """Return whether no node has started in this folder."""
        return not self._has_run and not (self._data / STARTED_FILE).is_file()

    def refusal(self) -> ConfigurationError:
        """Return the error for a missing log, with what an operator can do."""
        return ConfigurationError(
            f"the data folder {self._data} holds no log, although this identity has run before. A replica that has "
            "lost its votes could break the cluster's safety, so it does not start. Replace this member by one "
            "with a new identity: `bftkit cluster replace`. A backup does not help: it lacks the newest votes. "
            "If you have deleted the data of the whole cluster, create a new one: `bftkit testnet new`."
        )

    def use_up(self) -> None:
        """Record durably that the folder has a log, which must be durable before; raises ConfigurationError."""
        replace_file(self._data / STARTED_FILE, _CONTENT)
        # The contents of the data folder are durable now, but not its own name. A parent that the node may not write
        # to, such as a read-only mount, had that name before the node ran.
        if os.access(self._data.parent, os.R_OK | os.W_OK):
            sync_directory(str(self._data.parent))


def open_log(
    storage: Storage,
    directory: str,
    identity: bytes,
    first: FirstStart | None,
    hit: Hit = pass_by,
    *,
    segment_bytes: int = SEGMENT_BYTES,
) -> Log:
    """Open the log of a node; create it only at the first start in its data folder.

    `first` is None for a node in memory, whose identity ends with its storage: it may always create a log. Damaged
    batch bodies are tolerated, for other members have them, too.

    Raises:
        ConfigurationError: the log is missing, and this is not the first start.
        StorageError: as `Log.open`.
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
            first.use_up()
            hit("node.after_first_start")
        except BaseException:
            log.close()
            raise
    return log


def _holds_log(storage: Storage, directory: str) -> bool:
    return storage.exists(directory) and bool(list_segments(storage, directory))
