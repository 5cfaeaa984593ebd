"""The blocks that a node has executed: the newest in memory, and as many as it is told to keep in files.

A *segment* is a run of successive blocks; its file is named by the first height. A block is synced before the state
after it is committed. Whenever the node does not continue its last segment (after a restart or a
fetched snapshot), it begins another one. So no file is ever repaired: a segment ends at its first damaged record or
where the next one begins, and readers are told of each gap (decision 0075).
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
"""Size from which on a segment takes no further block."""
BLOCK_OVERHEAD_BYTES = 512
"""What a block takes in memory beside its body."""
SEGMENTS_IN_MEMORY = 2
"""The newest segments stay in memory, and so many that were read from their files."""

_RECORD = struct.Struct(">IIQ")
"""CRC-32 of summary and body, and the lengths of the two."""
_NAME = re.compile(r"(\d{20})\.blocks")
_decode_summary = msgspec.msgpack.Decoder(BlockSummary).decode
_log = logging.getLogger("bftkit")

StoredBlock = tuple[BlockSummary, bytes]
"""A block with its encoded body."""


class _Segment(NamedTuple):
    first: int
    blocks: list[StoredBlock]

    def starting_at(self, height: int, most: int) -> list[StoredBlock]:
        """Return blocks from a height on; none unless it has that height."""
        return self.blocks[height - self.first : height - self.first + most] if height >= self.first else []


class BlockStore:
    """The blocks of one node. One thread appends, and any may sync or read."""

    def __init__(self, storage: Storage, max_bytes: int | None, segment_bytes: int = SEGMENT_BYTES) -> None:
        """Keep about `max_bytes` in files: none with 0, all with None. Raises StorageError."""
        self._storage = storage
        self._max_bytes = max_bytes
        self._segment_bytes = segment_bytes
        self._lock = Lock()
        """Guards the lists; nothing holds it while it uses the disk."""
        self._syncing = Lock()
        """Held while files are synced or removed."""
        self._listed = 0
        """First height of the newest file whose name is durable."""
        self._newest: list[_Segment] = []
        self._loaded: deque[_Segment] = deque(maxlen=SEGMENTS_IN_MEMORY)
        self._next, self._room = 0, 0
        """The height that continues the last segment, and the bytes that this still takes."""
        self._file: AppendFile | None = None
        self._written, self._is_failing = 0, False
        """How many blocks of the last segment its file has, and whether the last write has failed."""
        self._unsynced: set[int] = set()
        self._damaged: set[int] = set()
        """Files whose damage is logged."""
        self._sizes: dict[int, int] = {}
        """The length of each file, by its first height."""
        # With 0, files of an earlier setting are neither read nor removed: a mistake must not cost an archive.
        if max_bytes != 0:
            storage.make_directory(DIRECTORY)
            storage.sync_directory("")
            firsts = (int(found[1]) for found in map(_NAME.fullmatch, storage.list(DIRECTORY)) if found)
            self._sizes = {first: storage.size(_path(first)) for first in firsts}
        self._firsts = sorted(self._sizes)
        # Not only with the next block: a node whose disk is full executes none, so a lower limit must make room first.
        self._remove(self._beyond_limit())

    def append(self, summary: BlockSummary, body: bytes) -> None:
        """Keep a block that was just executed, in place of any from its height on. An error of the disk is logged."""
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
        """Durably remove the blocks above a height. Raises StorageError: a false block must not survive."""
        self.close()
        kept = bisect_right(self._firsts, height)
        with self._syncing:
            for first in self._firsts[kept:][::-1]:
                self._storage.remove(_path(first))
                self._forget(first)
            for first in self._firsts[-1:]:
                self._storage.read(_path(first), 0, self._sizes[first])  # `_load` would take an error for a gap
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
        """Append the blocks of the last segment that its file lacks: more than one after a failed write."""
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
                    _log.warning("a file of the history is not removed: %s", error)

    def _beyond_limit(self) -> list[int]:
        """Return the oldest files, without which the others still have `max_bytes`."""
        if self._max_bytes is None:
            return []
        excess = sum(self._sizes.values()) - self._max_bytes
        ends = accumulate(self._sizes[first] for first in self._firsts)
        return self._firsts[: sum(end <= excess for end in ends)]

    def sync(self) -> None:
        """Make the appended blocks durable. An error of the disk is logged."""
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
                _log.error("the history may not survive a loss of power: %s", error)

    def in_memory(self, height: int, most: int) -> list[StoredBlock]:
        """Return some successive blocks from a height on, if that needs no file."""
        with self._lock:
            segments = [*self._newest, *self._loaded]
        return next(filter(None, (segment.starting_at(height, most) for segment in segments)), [])

    def read(self, height: int, most: int) -> list[StoredBlock]:
        """Return some successive blocks from a height on, or else from the next height that is kept; or none.

        A file that cannot be read is a gap.
        """
        if blocks := self.in_memory(height, most):
            return blocks
        with self._lock:
            newest = {segment.first: segment for segment in self._newest}
            firsts = sorted({*self._firsts, *newest})
        for place in range(max(0, bisect_right(firsts, height) - 1), len(firsts)):
            first, end = firsts[place], firsts[place + 1] if place + 1 < len(firsts) else None
            segment = newest[first] if first in newest else self._load(first, end)
            if blocks := segment.starting_at(max(height, first), most):
                return blocks
        return []

    def _load(self, first: int, end: int | None) -> _Segment:
        """Read a file up to the first height of the next one, or up to its first damaged record."""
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
            _log.error("the history has a gap, and readers need other members for it: %s", problem)

    def close(self) -> None:
        """Release the file that is being written."""
        file, self._file = self._file, None
        if file is not None:
            try:
                file.close()
            except StorageError as error:
                _log.error("the history on the disk may have a gap: %s", error)


def _path(first: int) -> str:
    return f"{DIRECTORY}/{first:020}.blocks"
