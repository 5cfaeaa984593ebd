"""Inspect a node's write-ahead log without modifying or locking it.

Damage is classified as in `bftkit.host.storage.wal.recovery`, but the inspection continues past it. The node may be
running, in which case records that are being written may be missing or look like a torn write.
"""

from collections import Counter
from pathlib import Path
from typing import Literal

import msgspec

from bftkit.core.log import CommitEntry
from bftkit.errors import ConfigurationError, CorruptLog, StorageError
from bftkit.host.config.loader import NODE_FILE, load_node_config
from bftkit.host.storage.existing import open_existing
from bftkit.host.storage.files import FileStorage
from bftkit.host.storage.interface import Storage
from bftkit.host.storage.wal.durable_mark import DurableMark
from bftkit.host.storage.wal.record import RecordHeader
from bftkit.host.storage.wal.recovery import MARK_NAME, Mark, read_mark
from bftkit.host.storage.wal.segment import SegmentReader, list_segments, read_segment_header, segment_name
from bftkit.node.runtime import LOG_DIRECTORY
from bftkit.plugins import load_engines
from bftkit.replication.replica.records import RecordKind

Severity = Literal["torn", "fetched", "fatal"]
"""How log damage affects the node's next start."""

_MEANINGS: dict[Severity, str] = {
    "torn": "an unfinished flush, in progress or interrupted by a crash: it was never relied on, and the next start "
    "removes it",
    "fetched": "a batch that other members have: the node starts without it, and fetches it if needed",
    "fatal": "this was durable, and may have recorded a vote: the node does not start. Replace the member by one with "
    "a new identity, as `bftkit cluster replace` does",
}

_ATTEMPTS = 3
"""Maximum number of attempts if the log's files change during the inspection."""

_commits = msgspec.msgpack.Decoder(CommitEntry)


class Damage(msgspec.Struct, frozen=True):
    """The location and severity of damage in a log."""

    file: str
    offset: int
    index: int
    """The index of the first damaged record."""
    fault: str
    severity: Severity
    meaning: str
    """A human-readable explanation of the severity."""


class SegmentSummary(msgspec.Struct, frozen=True):
    """The record range and size of one segment file."""

    file: str
    first_index: int
    last_index: int
    """The index of the last readable record, or `first_index - 1` if no record is readable."""
    bytes: int


class RecordCount(msgspec.Struct, frozen=True):
    """The number of records of one kind in an epoch."""

    epoch: int
    kind: str
    records: int


class LogReport(msgspec.Struct):
    """A summary of a log's contents and integrity."""

    directory: str
    segments: list[SegmentSummary] = []
    records: list[RecordCount] = []
    first_position: int | None = None
    """The first decided position in the log, or None if the log contains no decisions."""
    last_position: int | None = None
    needed_from: int = 1
    """The index of the first record that must be kept when the log is trimmed."""
    durable_index: int = 0
    """The highest record index known to be durable according to the log's durable mark.

    Later records may also be durable.
    """
    damaged_marks: int = 0
    """The number of damaged copies of the log's durable mark, which is stored twice."""
    damage: list[Damage] = []
    """The damage found, in log order.

    The scan of a segment stops at its first fatal record.
    """

    @property
    def ok(self) -> bool:
        """Whether all durable records are intact."""
        return all(damage.severity == "torn" for damage in self.damage)

    @property
    def starts(self) -> bool:
        """Whether a node can recover from this log at startup."""
        return all(damage.severity != "fatal" for damage in self.damage)


def find_log_directory(path: Path) -> Path:
    """Return the log directory, given a node directory, a data directory or the log directory itself.

    Raises:
        ConfigurationError: No log was found.
    """
    if any(path.glob(f"{MARK_NAME}.*")):
        return path
    data = Path(load_node_config(path / NODE_FILE, load_engines()).node.data) if (path / NODE_FILE).is_file() else path
    storage = open_existing(data)
    if storage is None or not storage.exists(LOG_DIRECTORY) or not storage.list(LOG_DIRECTORY):
        raise ConfigurationError(
            f"there is no log in {data}: pass a node directory, a data directory or a log directory"
        )
    return data / LOG_DIRECTORY


def inspect_dir(path: Path) -> LogReport:
    """Inspect the log in a node directory, data directory or log directory.

    Raises:
        StorageError: The log cannot be read.
        UnsupportedFormat: An incompatible version wrote the log.
    """
    place = find_log_directory(path)
    report = inspect_log(FileStorage(place))
    report.directory = str(place)
    return report


def inspect_log(storage: Storage, directory: str = "") -> LogReport:
    """Inspect a log in `storage`.

    See `inspect_dir` for exceptions.
    """
    for _ in range(_ATTEMPTS - 1):
        before = list_segments(storage, directory)
        try:
            return _Inspection(storage, directory).report
        except StorageError:
            # A running node may have trimmed its log meanwhile: then try again.
            if list_segments(storage, directory) == before:
                raise
    return _Inspection(storage, directory).report


class _Inspection:
    """A single scan of a write-ahead log that builds a `LogReport`."""

    def __init__(self, storage: Storage, directory: str) -> None:
        self._storage = storage
        self._directory = directory
        self._counts: Counter[tuple[int, int]] = Counter()
        self.report = report = LogReport(directory)
        present = list_segments(storage, directory)
        self._identity = self._find_identity(present)
        self._mark = self._read_mark()
        report.needed_from, report.durable_index = self._mark.first_index, self._mark.durable_index
        firsts = [first for first in present if first >= self._mark.first_index]
        for needed in (self._mark.first_index, self._mark.newest_segment):
            if needed and needed not in firsts:
                self._note(self._path(needed), 0, needed, "the file is missing", "fatal")
        before: SegmentReader | None = None
        for first in firsts:
            before = self._segment(first, before, last=first == firsts[-1])
        report.records = [
            RecordCount(epoch, _name_of(kind), count) for (epoch, kind), count in sorted(self._counts.items())
        ]

    def _find_identity(self, present: list[int]) -> bytes:
        """Return the identity of the log's owner, taken from the first intact segment header."""
        for first in present:
            try:
                return read_segment_header(self._storage, self._path(first), None).identity
            except CorruptLog:
                continue
        path = self._path(present[0]) if present else self._directory
        raise CorruptLog(f"cannot read the log: none of the {len(present)} segments has a valid header", path)

    def _read_mark(self) -> Mark:
        try:
            slot = DurableMark(self._storage, self._directory, MARK_NAME, self._identity)
        except CorruptLog as error:
            self.report.damaged_marks = 2
            self._note(error.path, 0, 0, "both copies of the mark are damaged", "fatal")
            return Mark()
        self.report.damaged_marks = slot.damaged
        return read_mark(slot) or Mark()

    def _segment(self, first: int, before: SegmentReader | None, *, last: bool) -> SegmentReader | None:
        """Scan one log segment and add the findings to the report.

        Return the segment's reader for checking the next segment's hash chain, or None if damage cut the scan short.
        """
        path = self._path(first)
        try:
            reader = SegmentReader(self._storage, self._directory, first, self._identity)
        except CorruptLog as error:
            self._note(path, 0, first, str(error), "fatal")
            self.report.segments.append(SegmentSummary(path, first, first - 1, self._storage.size(path)))
            return None
        place = reader.header.first_index, reader.header.previous
        # `before` is None for the first segment and after damage, where the hash chain is unknown.
        if before is not None and place != (before.next_index, before.chain):
            self._note(path, 0, first, f"it does not follow from {before.path}", "fatal")
        for scanned in reader.walk(can_skip=lambda header: self._can_skip(reader, header, last)):
            header = scanned.header
            self._counts[header.epoch, header.kind] += 1
            if scanned.payload is None:
                self._note(path, scanned.offset, header.index, "its payload is damaged", "fetched")
            elif header.kind == RecordKind.COMMIT:
                self._take_position(_commits.decode(scanned.payload).position)
        self.report.segments.append(SegmentSummary(path, first, reader.next_index - 1, reader.size))
        # The newest file may end without a fault, and still lack records that the mark shows to have been durable.
        if reader.fault or (last and reader.next_index <= self._mark.durable_index):
            torn = last and not self._was_durable(reader, reader.next_index)
            fault = reader.fault or "the file ends before it"
            self._note(path, reader.end, reader.next_index, fault, "torn" if torn else "fatal")
            return None
        return reader

    def _can_skip(self, reader: SegmentReader, header: RecordHeader, last: bool) -> bool:
        # In the newest file, a damaged body that was never durable is the start of a torn end.
        return header.kind == RecordKind.BODY and (not last or self._was_durable(reader, header.index))

    def _was_durable(self, reader: SegmentReader, index: int) -> bool:
        return index <= self._mark.durable_index or reader.find_proof(index) is not None

    def _take_position(self, position: int) -> None:
        report = self.report
        report.first_position = position if report.first_position is None else min(position, report.first_position)
        report.last_position = position if report.last_position is None else max(position, report.last_position)

    def _note(self, file: str, offset: int, index: int, fault: str, severity: Severity) -> None:
        self.report.damage.append(Damage(file, offset, index, fault, severity, _MEANINGS[severity]))

    def _path(self, first: int) -> str:
        return f"{self._directory}/{segment_name(first)}" if self._directory else segment_name(first)


def _name_of(kind: int) -> str:
    return RecordKind(kind).name.lower() if kind in set(RecordKind) else f"kind {kind}"
