"""Store the history of executed blocks.

The most recent blocks are kept in memory, and a configurable amount of history is kept in files.

A *segment* is a run of consecutive blocks, stored in a file named after its first height. A block is synced before the
resulting state is committed. After a restart or a snapshot installation, the node starts a new segment, so files never
need repair. A segment ends at its first damaged record or where the next segment begins (decision 0075). The
backfill closes a gap by adding whole segments (decision 0119).
"""

import logging
import re
from bisect import bisect_left, bisect_right, insort
from collections import deque
from collections.abc import Sequence
from contextlib import closing
from itertools import accumulate, islice
from threading import Lock
from typing import NamedTuple, Self

from bftkit.app.execution.blocks import BLOCK_OVERHEAD_BYTES, BlockSummary, LastBlock, StoredBlock
from bftkit.core.ids import LARGEST_NUMBER
from bftkit.errors import StorageError, StorageFull
from bftkit.host.storage.atomic_write import TEMPORARY_SUFFIX, remove_leftovers, replace_file
from bftkit.host.storage.file_header import check_preamble
from bftkit.host.storage.interface import AppendFile, Storage
from bftkit.node.history.segment_file import (
    MAGIC,
    VERSION,
    decode_records,
    encode_file,
    encode_records,
    read_ends,
)
from bftkit.replication.member.history.effects import (
    HistoryGap,
)

DIRECTORY = "history"
FLOOR_FILE = "history.floor"
"""The file with the height up to which an operator has erased the history, by deleting `DIRECTORY`.

The file is empty between the discovery of the deletion and the recovery of the state.
"""
_FETCHED = f"{DIRECTORY}/fetched{TEMPORARY_SUFFIX}"

SEGMENT_BYTES = 4 * 1024 * 1024
"""Size at which a segment is closed and a new segment begins."""
WRITE_BYTES = 64 * 1024
"""Size at which appended blocks are written without waiting for a sync.

A crash may lose unsynced blocks in any case, and the node then executes them again.
"""
SEGMENTS_IN_MEMORY = 2
"""Number of recent history segments kept in memory.

The same limit applies to the cache for segments read from disk.
"""

_NAME = re.compile(r"(\d{20})\.blocks")
_UNLINKED_NAME = re.compile(r"(\d+)-(\d+)\.unlinked")
_log = logging.getLogger("bftkit")


class Extent(NamedTuple):
    """The heights that a segment holds, and the hashes that link it to its neighbours."""

    first: int
    last: int
    parent: bytes
    hash: bytes

    @classmethod
    def between(cls, oldest: BlockSummary, newest: BlockSummary) -> Self:
        """Return the extent of a segment with these first and last blocks."""
        return cls(oldest.header.height, newest.header.height, oldest.header.parent, newest.hash)


class _Segment(NamedTuple):
    first: int
    blocks: list[StoredBlock]

    def starting_at(self, height: int, limit: int) -> list[StoredBlock]:
        """Return up to `limit` blocks starting at `height`, or an empty list if the segment lacks that height."""
        return self.blocks[height - self.first : height - self.first + limit] if height >= self.first else []


class BlockStore:
    """A node's block history.

    One thread may append and another may fill gaps. Any thread may sync or read.
    """

    def __init__(self, storage: Storage, max_bytes: int | None, segment_bytes: int = SEGMENT_BYTES) -> None:
        """Open a block store that keeps about `max_bytes` of history on disk.

        A limit of 0 disables writing, and None keeps all blocks.

        Raises:
            StorageError: The history directory cannot be created or read.
        """
        self.storage: Storage = storage
        self._max_bytes = max_bytes
        self._segment_bytes = segment_bytes
        self._lock = Lock()
        """The lock that protects the segment lists.

        This lock is never held during disk I/O.
        """
        self._syncing = Lock()
        """The lock that is held while files are being synced or removed."""
        self._writing = Lock()
        """The lock that is held while the last segment's file is being written or closed."""
        self._listed = 0
        """The starting height of the newest history file whose directory entry is durable."""
        self._newest: list[_Segment] = []
        self._loaded: deque[_Segment] = deque(maxlen=SEGMENTS_IN_MEMORY)
        self._next, self._room = 0, 0
        """The next height expected in the last segment, and that segment's remaining capacity in bytes."""
        self._file: AppendFile | None = None
        self._file_first = 0
        """The starting height of the segment that is being appended."""
        self._unwritten: list[StoredBlock] = []
        """The blocks of the last segment that its file does not have yet."""
        self._unwritten_bytes, self._is_failing = 0, False
        """The size of the blocks appended since the last write, and whether that write failed."""
        self._unsynced: set[int] = set()
        self._damaged: dict[int, int] = {}
        """The number of readable blocks in each file that is known to be damaged."""
        self._extents: dict[int, Extent] = {}
        self._anchor: tuple[int, bytes] | None = None
        """The height and hash of the block before the segment that is being appended, if the state is verified."""
        self._floor: int | None = 0
        self._revision = 0
        self.version: int = 0
        """A number that changes whenever the result of `extents` may have changed."""
        self.is_on_disk: bool = max_bytes != 0
        self.is_scan_due: bool = False
        """Whether gaps may have appeared since the last call to `gaps`."""
        self._sizes: dict[int, int] = {}
        """The size of each history file in bytes, keyed by the file's starting height."""
        # With a limit of 0, leave existing files alone: a configuration mistake must not destroy an archive.
        if max_bytes != 0:
            self._floor = _open_directory(storage)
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
            self._begin(height, summary.header.parent)
        block, size = (summary, body), len(body) + BLOCK_OVERHEAD_BYTES
        self._newest[-1].blocks.append(block)
        self._next, self._room = height + 1, self._room - size
        if self.is_on_disk:
            with self._writing:
                self._unwritten.append(block)
                self._unwritten_bytes += size
                if self._unwritten_bytes >= WRITE_BYTES:
                    self._flush()

    def _begin(self, height: int, parent: bytes) -> None:
        self.close()
        self._room, self._file_first = self._segment_bytes, height
        with self._lock:
            earlier = [segment for segment in self._newest if segment.first + len(segment.blocks) <= height]
            self._newest = [*earlier, _Segment(height, [])][-SEGMENTS_IN_MEMORY:]
            self._loaded.clear()
            self.is_scan_due |= self._is_failing or self._anchor is None
            self._anchor = height - 1, parent
            self.version += 1
            replaced = self._firsts[bisect_left(self._firsts, height) :]
        self._remove(replaced[::-1])
        self._remove(self._beyond_limit())

    def resume(self, last: LastBlock) -> None:
        """Continue after the last block of a recovered or installed state, whose hash anchors the older blocks.

        Raises:
            StorageError: The erasure of the history cannot be recorded.
        """
        self.close()
        if self._floor is None:
            replace_file(self.storage, FLOOR_FILE, [b"%d\n" % last.header.height])
            self._floor = last.header.height
            _log.warning("the history was erased: blocks up to height %d will not be fetched again", self._floor)
        with self._lock:
            self._anchor, self.is_scan_due = (last.header.height, last.hash), True
            self.version += 1

    def discard_after(self, height: int) -> None:
        """Durably remove the blocks above `height`.

        The blocks may be the only genuine copies, so they are set aside for `relink`, where no reader finds them.

        Raises:
            StorageError: The disk failed. This error is not suppressed, because incorrect blocks must not survive.
        """
        self.close()
        with self._syncing:
            with self._lock:
                self._anchor, self._revision, self._extents = None, self._revision + 1, {}
                self.version += 1
            kept = bisect_right(self._firsts, height)
            for first in self._firsts[kept:][::-1]:
                ends = read_ends(self.storage, _path(first))
                last = ends[1].header.height if ends else first + len(self._load(first, None).blocks) - 1
                self.storage.rename(_path(first), _unlinked_path(first, last))
                self._forget(first)
            for first in self._firsts[-1:]:
                self.storage.read(_path(first), 0, self._sizes[first])  # `_load` would treat an error as a gap
                blocks = self._load(first, None).blocks
                self._set_aside(blocks[height + 1 - first :])
                size = len(encode_file(blocks[: height + 1 - first]))
                if first + len(blocks) > height:  # else the file ends earlier, or is not readable beyond its damage
                    with closing(self.storage.open_append(_path(first))) as file:
                        file.truncate(size)
                        file.sync()
                    self._sizes[first] = size
            if self._max_bytes != 0:
                self.storage.sync_directory(DIRECTORY)
        with self._lock:
            earlier = (each for each in self._newest if each.first <= height)
            self._newest = [_Segment(first, blocks[: height + 1 - first]) for first, blocks in earlier]
            # A new cache: a reader may be about to add what it has loaded before the removal.
            self._loaded = deque(maxlen=SEGMENTS_IN_MEMORY)

    def _set_aside(self, blocks: Sequence[StoredBlock]) -> None:
        if blocks:
            path = _unlinked_path(blocks[0][0].header.height, blocks[-1][0].header.height)
            try:
                replace_file(self.storage, path, [encode_file(blocks)])
            except StorageFull as error:  # catching up matters more
                _log.warning("%d uncertified blocks must be fetched again: %s", len(blocks), error)

    def _forget(self, first: int) -> None:
        with self._lock:
            self.version += 1
            del self._sizes[first]
            self._firsts.remove(first)
            self._unsynced.discard(first)
            self._damaged.pop(first, None)
            self._extents.pop(first, None)
        self._listed = 0

    def _flush(self) -> None:
        """Write the unwritten blocks, or keep them for the next attempt. The caller must hold `_writing`."""
        if not self._unwritten:
            return
        self._unwritten_bytes = 0
        try:
            self._write(self._file_first, self._unwritten)
            self._unwritten, self._is_failing = [], False
        except StorageError as error:  # the group needs this member more than its history
            if not self._is_failing:
                _log.error("the history on the disk will have a gap unless a later block can be written: %s", error)
            self._is_failing = True
            self._close_file()

    def _write(self, first: int, blocks: list[StoredBlock]) -> None:
        if self._file is None:
            self._file = self.storage.open_append(_path(first))
            if first not in self._sizes:
                with self._lock:
                    insort(self._firsts, first)
                    self._sizes[first] = 0
            self._file.truncate(self._sizes[first])
        data = encode_records(blocks) if self._sizes[first] else encode_file(blocks)
        self._file.write([data])
        with self._lock:
            self._sizes[first] += len(data)
            self._unsynced.add(first)

    def _remove(self, firsts: list[int]) -> None:
        for first in firsts:
            with self._syncing:
                if first not in self._sizes:  # the other writing thread was faster
                    continue
                self._forget(first)
                try:
                    self.storage.remove(_path(first))
                except StorageError as error:
                    _log.warning("cannot remove a history file: %s", error)

    def _beyond_limit(self) -> list[int]:
        """Return the oldest files that can be deleted while still retaining `max_bytes` of history."""
        if self._max_bytes is None:
            return []
        with self._lock:
            excess = sum(self._sizes.values()) - self._max_bytes
            ends = accumulate(self._sizes[first] for first in self._firsts)
            return self._firsts[: sum(end <= excess for end in ends)]

    def sync(self) -> None:
        """Make the appended blocks durable.

        Disk errors are logged instead of raised.
        """
        with self._writing:
            self._flush()
        with self._syncing:
            with self._lock:
                unsynced, self._unsynced = sorted(self._unsynced), set()
            try:
                for first in unsynced:
                    with closing(self.storage.open_append(_path(first))) as file:
                        file.sync()
                if unsynced and unsynced != [self._listed]:
                    self.storage.sync_directory(DIRECTORY)
                    self._listed = unsynced[-1]
            except StorageError as error:
                _log.error("the history may not survive a power failure: %s", error)

    def recent(self) -> list[list[StoredBlock]]:
        """Return the blocks of the newest segments, including the segment that is being appended."""
        with self._lock:
            return [segment.blocks.copy() for segment in self._newest]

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
        path, segment, cache, anchor = _path(first), _Segment(first, []), self._loaded, self._anchor
        try:
            data = self.storage.read(path, 0, self.storage.size(path))
            records = decode_records(data, first) if check_preamble(data, MAGIC, VERSION, path) else ()
        except StorageError as error:
            self._report_damage(segment, str(error))
            return segment
        intact = 0
        for block, offset in islice(records, None if end is None else end - first):
            segment.blocks.append(block)
            intact = offset
        # The last file may end with blocks of an earlier run, which this one is about to execute again.
        needed = end if end is not None else anchor[0] + 1 if anchor else 0
        if intact < len(data) and first + len(segment.blocks) < needed:
            self._report_damage(segment, f"{path} is damaged from height {first + len(segment.blocks)} on")
        if first + len(segment.blocks) <= needed:
            with self._lock:
                cache.append(segment)
        return segment

    def _report_damage(self, segment: _Segment, problem: str) -> None:
        first, readable = segment.first, len(segment.blocks)
        with self._lock:  # a file may have been trimmed while it was read
            is_new = first in self._sizes and self._damaged.get(first) != readable
            if is_new:
                self._damaged[first], self.is_scan_due = readable, True
                self.version += 1
                self._extents.pop(first, None)
        if is_new:
            _log.error("the history has a gap that must be fetched from other nodes: %s", problem)

    # -- backfill ---------------------------------------------------------------------------------

    def ending_at(self, height: int, limit: int) -> tuple[list[StoredBlock], int]:
        """Return up to `limit` consecutive blocks that end at `height`, and the cost of loading them in bytes."""
        with self._lock:
            segment = next((each for each in (*self._newest, *self._loaded) if each.starting_at(height, 1)), None)
            place = bisect_right(self._firsts, height)
            firsts = self._firsts[place - 1 : place + 1] if place and segment is None else []
            loaded = self._sizes[firsts[0]] if firsts else 0
        if firsts:
            segment = self._load(firsts[0], firsts[1] if len(firsts) > 1 else None)
            loaded += BLOCK_OVERHEAD_BYTES * len(segment.blocks)
        if segment is None or not segment.starting_at(height, 1):
            return [], loaded
        return segment.blocks[: height + 1 - segment.first][-limit:], loaded

    def extents(self) -> list[Extent] | None:
        """Return the files that no longer grow, oldest first, or None while the state is being replaced."""
        with self._lock:
            if self._anchor is None:
                return None
            end = self._anchor[0] + 1
            firsts = self._firsts[: bisect_left(self._firsts, end)]
        return list(filter(None, map(self._extent, firsts, [*firsts[1:], end])))

    def _extent(self, first: int, end: int) -> Extent | None:
        cache = self._extents
        if (extent := cache.get(first)) is not None and extent.last < end:
            return extent
        ends = None if first in self._damaged else read_ends(self.storage, _path(first))
        if ends is None or not first == ends[0].header.height <= ends[1].header.height < end:
            if not (blocks := self._load(first, end).blocks):
                return None
            ends = blocks[0][0], blocks[-1][0]
        extent = cache[first] = Extent.between(*ends)
        return extent

    def gaps(self, start: int) -> list[HistoryGap]:
        """Return the gaps within the retention limit, newest first.

        `start` is the height at which this generation began. A segment that does not link to the next block counts as
        a gap, but remains in place until verified blocks replace it.
        """
        with self._lock:
            anchor, revision, sizes, self.is_scan_due = self._anchor, self._revision, dict(self._sizes), False
        if anchor is None or self._floor is None or (extents := self.extents()) is None:
            return []
        (height, expected), floor, gaps = anchor, max(start, self._floor), []
        room = LARGEST_NUMBER if self._max_bytes is None else self._max_bytes
        files = sorted(sizes.items())
        for extent in reversed([Extent(0, 0, b"", b""), *extents]):
            # Count unusable files too, as trimming does. Otherwise a segment would be fetched and trimmed in a loop.
            while files and files[-1][0] > height:
                room -= files.pop()[1]
            if height <= floor or room <= 0:
                break
            if extent.last < height:
                first = max(extent.last, floor) + 1
                gaps.append(HistoryGap(first, height, expected, self._segment_bytes, revision))
            elif extent.hash != expected:
                continue
            height, expected = extent.first - 1, extent.parent
        return gaps

    def fill(self, blocks: Sequence[StoredBlock], revision: int) -> None:
        """Durably add verified, consecutive blocks at the end of a gap, unless the gap's revision is outdated.

        Raises:
            StorageError: The disk is full or has failed.
        """
        first, last = blocks[0][0].header.height, blocks[-1][0].header.height
        data = encode_file(blocks)
        replace_file(self.storage, _FETCHED, [data])  # outside the lock, for which execution may be waiting
        with self._syncing:
            if revision != self._revision:
                self.storage.remove(_FETCHED)
                return
            self.storage.rename(_FETCHED, _path(first))
            with self._lock:
                replaced = self._firsts[bisect_right(self._firsts, first) : bisect_right(self._firsts, last)]
                if first not in self._sizes:
                    insort(self._firsts, first)
                self._sizes[first] = len(data)
                self._damaged.pop(first, None)
                self._extents.pop(first, None)
        self._remove(replaced)
        with self._lock:
            self._newest = [each for each in self._newest if each.first > last or self._revision != revision]
            self._loaded = deque(maxlen=SEGMENTS_IN_MEMORY)
            self.version += 1
        self.storage.sync_directory(DIRECTORY)
        self._remove(self._beyond_limit())

    def relink(self, gaps: Sequence[HistoryGap]) -> None:
        """Restore one file of discarded blocks that the hash of a gap proves genuine.

        `gaps` must be the latest result of `gaps`. Files that cannot help to fill any gap are deleted.

        Raises:
            StorageError: The disk is full or has failed.
        """
        storage = self.storage
        names = list(filter(None, map(_UNLINKED_NAME.fullmatch, storage.list(DIRECTORY))))
        with self._lock:  # after the listing, which may include files that are newer than `gaps`
            if self._anchor is None or self.is_scan_due:
                return
            anchored = self._anchor[0]
        for first, last in ((int(name[1]), int(name[2])) for name in names):
            path = _unlinked_path(first, last)
            if last <= anchored and not any(gap.first <= last and first <= gap.last for gap in gaps):
                storage.remove(path)
            for gap in (gap for gap in gaps if first <= gap.last <= last):
                blocks = [block for block, _ in decode_records(storage.read(path, 0, storage.size(path)), first)]
                blocks = blocks[max(0, gap.first - first) : gap.last + 1 - first]
                # The blocks of one file always form a chain, so the last hash covers all of them.
                if blocks and blocks[-1][0].hash == gap.hash:
                    self.fill(blocks, gap.revision)
                    self.is_scan_due = True
                    return

    def close(self) -> None:
        """End the last segment: write its remaining blocks, and close its file."""
        with self._writing:
            self._flush()
            self._unwritten, self._room = [], 0
            self._close_file()

    def _close_file(self) -> None:
        file, self._file = self._file, None
        if file is not None:
            try:
                file.close()
            except StorageError as error:
                _log.error("the history on the disk may have a gap: %s", error)


def _open_directory(storage: Storage) -> int | None:
    """Create the history directory if necessary, and return the erased height, or None after a new erasure."""
    is_known = storage.exists(FLOOR_FILE)
    if is_known and not storage.exists(DIRECTORY):
        replace_file(storage, FLOOR_FILE, [])
    storage.make_directory(DIRECTORY)
    storage.sync_directory("")
    remove_leftovers(storage, DIRECTORY)
    if not is_known:
        replace_file(storage, FLOOR_FILE, [b"0\n"])
    floor = storage.read(FLOOR_FILE, 0, 32).strip()
    return int(floor) if floor.isdigit() else None


def _unlinked_path(first: int, last: int) -> str:
    return f"{DIRECTORY}/{first}-{last}.unlinked"


def _path(first: int) -> str:
    return f"{DIRECTORY}/{first:020}.blocks"
