"""Audit log storage.

Each entry is synced to disk before the next is written.

A crash can therefore tear only the last line, which was never acknowledged. Any other damage cannot result from a
crash, so the file is preserved for inspection and the log continues in a new file with an entry that describes the
damage.

Each file is named after the sequence number of its first entry. When there are too many files, the log records the
oldest file's name and final digest, and then removes that file.
"""

import re
from typing import Any
from uuid import UUID

import msgspec

from bftkit.errors import StorageFull
from bftkit.host.storage.atomic_write import (
    join,
    make_durable_directory,
    remove_leftovers,
    replace_file,
    sync_existing_entries,
)
from bftkit.host.storage.interface import AppendFile, Storage
from bftkit.node.audit.entry import (
    AuditAction,
    AuditChain,
    AuditEntry,
    BrokenLine,
    ChainedEntry,
    about_log,
    decode_line,
)

DIRECTORY = "audit"
"""Directory of the audit log, relative to the storage root."""
FILE_BYTES = 1024 * 1024
"""Maximum size of an audit log file.

If an entry would exceed this size, a new file is started.
"""
TORN_CHARACTERS = 2_000
"""Maximum number of characters that the audit log quotes from a torn line."""
_NAME = re.compile(r"([0-9]{12})\.jsonl")
_UUID_VERSION = 4


def first_sequence(name: str) -> int | None:
    """Return the first sequence number encoded in an audit log file name, or None for any other name."""
    found = _NAME.fullmatch(name)
    return int(found[1]) if found is not None else None


class AuditFinding(msgspec.Struct, frozen=True):
    """Damage found at the end of the newest audit log file at startup."""

    action: AuditAction
    file: str
    reason: str
    details: dict[str, Any]


class AuditFile:
    """One node's audit log, open for appending by one thread at a time."""

    def __init__(self, storage: Storage, *, keep_files: int = 0, file_bytes: int = FILE_BYTES) -> None:
        """Open the audit log and verify its newest file.

        If `keep_files` is 0, old files are never removed.
        """
        self._storage = storage
        self._keep_files = keep_files
        self._file_bytes = file_bytes
        self._file: AppendFile | None = None
        make_durable_directory(storage, DIRECTORY)
        remove_leftovers(storage, DIRECTORY)
        sync_existing_entries(storage, DIRECTORY)
        self._names = [name for name in storage.list(DIRECTORY) if first_sequence(name) is not None]
        self._chain = AuditChain()
        self.finding: AuditFinding | None = None
        """The damage found after the last valid entry, if any.

        The next call to `append` records the damage before writing the new entry.
        """
        self._valid = b""
        """Valid prefix of the newest file, kept until the file is rewritten.

        If the prefix is empty, the next write starts a new file.
        """
        if self._names:
            self._examine(self._names[-1])
        self._size = len(self._valid)

    @property
    def last(self) -> ChainedEntry | None:
        """The newest valid entry."""
        return self._chain.last

    def append(self, entry: AuditEntry) -> ChainedEntry:
        """Write an entry and make it durable.

        Raises:
            StorageFull: The entry is not written; the caller may try again.
            StorageError: The disk has failed; nothing more can be written.
        """
        if self.finding is not None:
            found = self.finding
            self._write(about_log(entry, found.action, found.file, found.details, found.reason))
            self.finding = None
        # Recording a removal may itself start a new file, hence the loop.
        while self._keep_files and len(self._names) > self._keep_files:
            self._remove_oldest(entry)
        return self._write(entry)

    def close(self) -> None:
        """Close the file."""
        if self._file is not None:
            self._file.close()

    def newest(self, action: AuditAction) -> AuditEntry | None:
        """Return the newest valid entry for `action`, or None if there is none."""
        mark = b'"action":"%s"' % action.value.encode()
        # Most lines are of another kind: skip them without decoding.
        for name in reversed(self._names):
            for line in reversed(self._read(name).split(b"\n")):
                entry = _entry_in(line) if mark in line else None
                if entry is not None and entry.action is action:
                    return entry
        return None

    # -- reading ----------------------------------------------------------------------------------

    def _examine(self, name: str) -> None:
        """Verify the newest audit log file, stopping at the first invalid line."""
        data, size = self._read(name), 0
        lines, reason = data.split(b"\n"), "the line is incomplete"
        for line in lines[:-1]:
            try:
                self._chain.take(line)
            except BrokenLine as broken:
                reason = str(broken)
                break
            size += len(line) + 1
        rest = data[size:]
        # Files are created atomically with their first line, so a crash cannot leave a file without a valid line.
        is_torn = self.last is not None and not any(map(_is_entry, rest.split(b"\n")))
        if rest or self.last is None:
            details: dict[str, Any] = {"line": data.count(b"\n", 0, size) + 1, "bytes": len(rest)}
            if is_torn:
                details["text"] = rest.decode("utf-8", "backslashreplace")[:TORN_CHARACTERS]
            self.finding = AuditFinding(
                AuditAction.LOG_CUT if is_torn else AuditAction.LOG_DAMAGED, name, reason, details
            )
        if self.last is not None and (is_torn or not rest):
            self._valid = data[:size]
        else:
            # Never reuse a sequence number, so that the next file gets a unique name.
            self._chain.sequence = (first_sequence(name) or 1) - 1 + max(1, len(lines) - 1)

    def _read(self, name: str) -> bytes:
        path = join(DIRECTORY, name)
        return self._storage.read(path, 0, self._storage.size(path))

    # -- writing ----------------------------------------------------------------------------------

    def _write(self, entry: AuditEntry) -> ChainedEntry:
        unique_id = UUID(bytes=self._storage.random_bytes(16), version=_UUID_VERSION)
        line, chained = self._chain.link(entry, str(unique_id))
        if self._file is None and self._valid:
            # Rewrite the newest file instead of appending to it. This drops a torn line. It also handles a failed sync
            # in the previous run, after which the page cache may hold lines that never reached the disk.
            self._begin(self._names[-1], (self._valid, line))
        elif self._file is None or self._size + len(line) > self._file_bytes:
            self._begin(f"{chained.entry.sequence:012d}.jsonl", (line,))
        else:
            self._extend(self._file, line)
        self._chain.advance(chained)
        return chained

    def _begin(self, name: str, content: tuple[bytes, ...]) -> None:
        """Create a file atomically and make it the target of future appends."""
        path = join(DIRECTORY, name)
        replace_file(self._storage, path, content)
        self.close()
        self._file = self._storage.open_append(path)
        self._size, self._valid = sum(map(len, content)), b""
        if name not in self._names:
            self._names.append(name)

    def _extend(self, file: AppendFile, line: bytes) -> None:
        try:
            file.write((line,))
        except StorageFull:
            # The file may hold a part of the line, and the next entry must not follow it.
            file.truncate(self._size)
            raise
        file.sync()
        self._size += len(line)

    def _remove_oldest(self, occasion: AuditEntry) -> None:
        """Remove the oldest audit log file after recording its name and final digest."""
        oldest, successor = self._names[:2]
        first = _entry_in(self._read(successor).partition(b"\n")[0])
        # The first entry of the next file holds the digest of the last line in the removed one.
        details = {
            "through": (first_sequence(successor) or 1) - 1,
            "digest": first.previous if first is not None else None,
        }
        self._write(about_log(occasion, AuditAction.LOG_SHORTENED, oldest, details))
        # The entry about the removal is durable now. In the other order, a crash could leave a gap without an
        # explanation.
        self._storage.remove(join(DIRECTORY, oldest))
        self._storage.sync_directory(DIRECTORY)
        del self._names[0]


def _is_entry(line: bytes) -> bool:
    """Return whether a line parses as an entry, even if its digest is wrong."""
    try:
        decode_line(line)
    except BrokenLine as broken:
        return broken.is_entry
    return True


def _entry_in(line: bytes) -> AuditEntry | None:
    try:
        return decode_line(line).entry
    except BrokenLine:
        return None
