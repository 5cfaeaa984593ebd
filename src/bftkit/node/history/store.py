"""Store the history of executed blocks.

The most recent blocks are kept in memory, and a configurable amount of history is kept in files.

A *segment* is a run of consecutive blocks, stored in a file named after its first height. A block is synced before the
resulting state is committed. After a restart or a snapshot installation, the node starts a new segment, so files never
need repair. A segment ends at its first damaged record or where the next segment begins, and gaps are reported to
readers (decision 0075).
"""

import logging
import re
import struct
import zlib
from bisect import bisect_left, bisect_right
from collections import deque
from contextlib import closing
from itertools import accumulate
from threading import Lock
from typing import NamedTuple

import msgspec

from bftkit.app.execution.blocks import BlockSummary
from bftkit.core.ids import DECODE_ERRORS, canonical
from bftkit.errors import StorageError
from bftkit.host.storage.file_header import PREAMBLE_BYTES, check_preamble, encode_preamble
from bftkit.host.storage.interface import AppendFile, Storage

DIRECTORY = "history"
MAGIC, VERSION = b"bfthist\0", 1

SEGMENT_BYTES = 4 * 1024 * 1024
"""Size at which a segment is closed and a new segment begins."""
BLOCK_OVERHEAD_BYTES = 512
"""Estimated memory use of a block, excluding its body."""
SEGMENTS_IN_MEMORY = 2
"""Number of recent history segments kept in memory.

The same limit applies to the cache for segments read from disk.
"""

_RECORD = struct.Struct(">IIQ")
"""The record header: CRC-32 of the summary and body, summary length, and body length."""
_NAME = re.compile(r"(\d{20})\.blocks")
_decode_summary = msgspec.msgpack.Decoder(BlockSummary).decode
_log = logging.getLogger("bftkit")

StoredBlock = tuple[BlockSummary, bytes]
"""A block with its encoded body."""


class _Segment(NamedTuple):
    first: int
    blocks: list[StoredBlock]

    def starting_at(self, height: int, limit: int) -> list[StoredBlock]:
        """Return up to `limit` blocks starting at `height`, or an empty list if the segment lacks that height."""
        return self.blocks[height - self.first : height - self.first + limit] if height >= self.first else []


class BlockStore:
    """A node's block history.

    Only one thread may append, but any thread may sync or read.
    """

    def __init__(self, storage: Storage, max_bytes: int | None, segment_bytes: int = SEGMENT_BYTES) -> None:
        """Open a block store that keeps about `max_bytes` of history on disk.

        A limit of 0 disables writing, and None keeps all blocks.

        Raises:
            StorageError: The history directory cannot be created or read.
        """
        self._storage = storage
        self._max_bytes = max_bytes
        self._segment_bytes = segment_bytes
        self._lock = Lock()
        """The lock that protects the segment lists.

        This lock is never held during disk I/O.
        """
        self._syncing = Lock()
        """The lock that is held while files are being synced or removed."""
        self._listed = 0
        """The starting height of the newest history file whose directory entry is durable."""
        self._newest: list[_Segment] = []
        self._loaded: deque[_Segment] = deque(maxlen=SEGMENTS_IN_MEMORY)
        self._next, self._room = 0, 0
        """The next height expected in the last segment, and that segment's remaining capacity in bytes."""
        self._file: AppendFile | None = None
        self._written, self._is_failing = 0, False
        """Number of blocks written to the last segment's file, and whether the last write failed."""
        self._unsynced: set[int] = set()
        self._damaged: set[int] = set()
        """The starting heights of the files whose damage has already been logged."""
        self._sizes: dict[int, int] = {}
        """The size of each history file in bytes, keyed by the file's starting height."""
        # With a limit of 0, leave existing files alone: a configuration mistake must not destroy an archive.
        if max_bytes != 0:
            storage.make_directory(DIRECTORY)
            storage.sync_directory("")
            firsts = (int(found[1]) for found in map(_NAME.fullmatch, storage.list(DIRECTORY)) if found)
            self._sizes = {first: storage.size(_path(first)) for first in firsts}
        self._firsts = sorted(self._sizes)
        # Trim now: a node with a full disk executes no blocks, so a lowered limit must free space at startup.
        self._remove(self._beyond_limit())

    def append(self, summary: BlockSummary, body: bytes) -> None:
        """Store a newly executed block, replacing any blocks at or above its height.

        Disk errors are logged instead of raised.
        """
        height = summary.header.height
        if height != self._next or self._room <= 0:
            self._begin(height)
        self._newest[-1].blocks.append((summary, body))
        self._next, self._room = height + 1, self._room - len(body) - BLOCK_OVERHEAD_BYTES
        if self._max_bytes == 0:
            return
        try:
            self._write(self._newest[-1])
            self._is_failing = False
        except StorageError as error:  # the group needs this member more than its history
            if not self._is_failing:
                _log.error("the history on the disk will have a gap unless a later block can be written: %s", error)
            self._is_failing = True
            self.close()

    def _begin(self, height: int) -> None:
        self.close()
        self._room, self._written = self._segment_bytes, 0
        with self._lock:
            earlier = [segment for segment in self._newest if segment.first + len(segment.blocks) <= height]
            self._newest = [*earlier, _Segment(height, [])][-SEGMENTS_IN_MEMORY:]
            self._loaded.clear()
            replaced = self._firsts[bisect_left(self._firsts, height) :]
        self._remove(replaced[::-1])
        self._remove(self._beyond_limit())

    def discard_after(self, height: int) -> None:
        """Durably remove the blocks above `height`.

        Raises:
            StorageError: The disk failed. This error is not suppressed, because incorrect blocks must not survive.
        """
        self.close()
        kept = bisect_right(self._firsts, height)
        with self._syncing:
            for first in self._firsts[kept:][::-1]:
                self._storage.remove(_path(first))
                self._forget(first)
            for first in self._firsts[-1:]:
                self._storage.read(_path(first), 0, self._sizes[first])  # `_load` would treat an error as a gap
                blocks = self._load(first, None).blocks[: height + 1 - first]
                size = sum(_RECORD.size + len(canonical(summary)) + len(body) for summary, body in blocks)
                if first + len(blocks) > height:  # else the file ends earlier, or is not readable beyond its damage
                    with closing(self._storage.open_append(_path(first))) as file:
                        file.truncate(PREAMBLE_BYTES + size)
                        file.sync()
                    self._sizes[first] = PREAMBLE_BYTES + size
            if self._max_bytes != 0:
                self._storage.sync_directory(DIRECTORY)
        with self._lock:
            earlier = (each for each in self._newest if each.first <= height)
            self._newest = [_Segment(first, blocks[: height + 1 - first]) for first, blocks in earlier]
            # A new cache: a reader may be about to add what it has loaded before the removal.
            self._loaded, self._room = deque(maxlen=SEGMENTS_IN_MEMORY), 0

    def _forget(self, first: int) -> None:
        with self._lock:
            del self._sizes[first]
            self._firsts.remove(first)
            self._unsynced.discard(first)
            self._damaged.discard(first)
        self._listed = 0

    def _write(self, segment: _Segment) -> None:
        """Append the segment's unwritten blocks to its file.

        More than one block may be pending if an earlier write failed.
        """
        first = segment.first
        if self._file is None:
            self._file = self._storage.open_append(_path(first))
            if first not in self._sizes:
                with self._lock:
                    self._firsts.append(first)
                    self._sizes[first] = 0
            self._file.truncate(self._sizes[first])
        while self._written < len(segment.blocks):
            summary, body = segment.blocks[self._written]
            head = canonical(summary)
            buffers = [_RECORD.pack(zlib.crc32(body, zlib.crc32(head)), len(head), len(body)), head, body]
            if not self._written:
                buffers.insert(0, encode_preamble(MAGIC, VERSION))
            self._file.write(buffers)
            self._written += 1
            with self._lock:
                self._sizes[first] += sum(map(len, buffers))
                self._unsynced.add(first)

    def _remove(self, firsts: list[int]) -> None:
        for first in firsts:
            with self._syncing:
                self._forget(first)
                try:
                    self._storage.remove(_path(first))
                except StorageError as error:
                    _log.warning("cannot remove a history file: %s", error)

    def _beyond_limit(self) -> list[int]:
        """Return the oldest files that can be deleted while still retaining `max_bytes` of history."""
        if self._max_bytes is None:
            return []
        excess = sum(self._sizes.values()) - self._max_bytes
        ends = accumulate(self._sizes[first] for first in self._firsts)
        return self._firsts[: sum(end <= excess for end in ends)]

    def sync(self) -> None:
        """Make the appended blocks durable.

        Disk errors are logged instead of raised.
        """
        with self._syncing:
            with self._lock:
                unsynced, self._unsynced = sorted(self._unsynced), set()
            try:
                for first in unsynced:
                    with closing(self._storage.open_append(_path(first))) as file:
                        file.sync()
                if unsynced and unsynced != [self._listed]:
                    self._storage.sync_directory(DIRECTORY)
                    self._listed = unsynced[-1]
            except StorageError as error:
                _log.error("the history may not survive a power failure: %s", error)

    def in_memory(self, height: int, limit: int) -> list[StoredBlock]:
        """Return up to `limit` consecutive blocks starting at `height`, or an empty list on a cache miss."""
        with self._lock:
            segments = [*self._newest, *self._loaded]
        return next(filter(None, (segment.starting_at(height, limit) for segment in segments)), [])

    def read(self, height: int, limit: int) -> list[StoredBlock]:
        """Return up to `limit` consecutive blocks, starting at the first stored height at or above `height`.

        An unreadable file is treated as a gap.
        """
        if blocks := self.in_memory(height, limit):
            return blocks
        with self._lock:
            newest = {segment.first: segment for segment in self._newest}
            firsts = sorted({*self._firsts, *newest})
        for place in range(max(0, bisect_right(firsts, height) - 1), len(firsts)):
            first, end = firsts[place], firsts[place + 1] if place + 1 < len(firsts) else None
            segment = newest[first] if first in newest else self._load(first, end)
            if blocks := segment.starting_at(max(height, first), limit):
                return blocks
        return []

    def _load(self, first: int, end: int | None) -> _Segment:
        """Read a segment file, stopping at height `end` or at the first damaged record."""
        path, segment, cache = _path(first), _Segment(first, []), self._loaded
        try:
            data = self._storage.read(path, 0, self._storage.size(path))
            offset = PREAMBLE_BYTES if check_preamble(data, MAGIC, VERSION, path) else len(data)
        except StorageError as error:
            self._report_damage(first, str(error))
            return segment
        intact = offset if offset < len(data) else 0
        while offset + _RECORD.size < len(data) and first + len(segment.blocks) != end:
            checksum, head_bytes, body_bytes = _RECORD.unpack_from(data, offset)
            start = offset + _RECORD.size
            offset = start + head_bytes + body_bytes
            head, body = data[start : start + head_bytes], data[start + head_bytes : offset]
            if zlib.crc32(body, zlib.crc32(head)) != checksum:
                break
            try:
                summary = _decode_summary(head)
            except DECODE_ERRORS:  # zeros have a valid checksum
                break
            if summary.header.height != first + len(segment.blocks):
                break
            segment.blocks.append((summary, body))
            intact = offset
        # The last file may end with blocks of an earlier run, which this one is about to execute again.
        if end is not None:
            if intact < len(data) and first + len(segment.blocks) != end:
                self._report_damage(first, f"{path} is damaged from height {first + len(segment.blocks)} on")
            with self._lock:
                cache.append(segment)
        return segment

    def _report_damage(self, first: int, problem: str) -> None:
        with self._lock:  # a file may have been trimmed while it was read
            is_new = first in self._sizes and first not in self._damaged
            if is_new:
                self._damaged.add(first)
        if is_new:
            _log.error("the history has a gap that readers must fetch from other members: %s", problem)

    def close(self) -> None:
        """Close the history file that is being written."""
        file, self._file = self._file, None
        if file is not None:
            try:
                file.close()
            except StorageError as error:
                _log.error("the history on the disk may have a gap: %s", error)


def _path(first: int) -> str:
    return f"{DIRECTORY}/{first:020}.blocks"
