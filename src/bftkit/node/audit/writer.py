"""Write audit entries in a thread, so that the event loop does not wait for the disk."""

from collections import deque

import anyio
import anyio.to_thread

from bftkit.errors import StorageError, StorageFull
from bftkit.node.audit.entry import AuditAction, AuditEntry, about_log
from bftkit.node.audit.file import AuditFile

MAX_QUEUED = 1024
"""Maximum number of queued entries.

Additional entries are dropped, and their count is recorded.
"""
FULL_DISK_RETRY_S = 0.5
"""Pause before the next attempt to write to a full disk."""


class AuditWriter:
    """Queues audit entries and writes them to the log in the background."""

    def __init__(self, file: AuditFile) -> None:
        self.file = file
        """The underlying audit log, which other components must treat as read-only."""
        self.missed: int = 0
        """Number of entries dropped since an entry was last queued successfully."""
        self._waiting: deque[AuditEntry] = deque()
        self._wake = anyio.Event()
        self._has_failed = False

    @property
    def depth(self) -> int:
        """Number of queued entries."""
        return len(self._waiting)

    def put(self, entry: AuditEntry) -> None:
        """Queue an entry for writing.

        If the queue is full, the entry is dropped and counted in `missed`.
        """
        if len(self._waiting) >= MAX_QUEUED:
            self.missed += 1
            return
        if self.missed:
            missed, self.missed = self.missed, 0
            self._waiting.append(about_log(entry, AuditAction.LOG_MISSED, "entries", {"count": missed}))
        self._waiting.append(entry)
        self._wake.set()

    async def run(self) -> None:
        """Write queued entries until cancelled.

        If the disk is full, the write is retried until there is space.

        Raises:
            StorageError: The disk failed.
        """
        limiter = anyio.CapacityLimiter(1)
        while True:
            await self._wake.wait()
            # Replaced before writing, so that an entry that is queued meanwhile wakes this task again.
            self._wake = anyio.Event()
            try:
                await anyio.to_thread.run_sync(self._write, limiter=limiter)
            except StorageFull:
                self._wake.set()
                await anyio.sleep(FULL_DISK_RETRY_S)

    def close(self) -> None:
        """Flush the queued entries and close the file.

        Call this method after `run` has ended. Nothing is flushed if the disk has failed.
        """
        try:
            if not self._has_failed:
                self._write()
        finally:
            self.file.close()

    def _write(self) -> None:
        # Runs in a thread, while the event loop appends at the other end of the deque.
        while self._waiting:
            try:
                self.file.append(self._waiting[0])
            except StorageError as error:
                self._has_failed = not isinstance(error, StorageFull)
                raise
            # Removed only once it is durable: after `StorageFull` the same entry is tried again.
            self._waiting.popleft()
