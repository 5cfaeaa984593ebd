"""Pending faults of a simulated disk, and target selection for misdirected I/O."""

from collections.abc import Callable, Mapping
from enum import Enum
from random import Random
from typing import NamedTuple

import msgspec

from bftkit.testing.faults.disk_files import SECTOR_BYTES, FileOnDisk

Place = tuple[str, int]
"""A path and an offset."""


class FailureKind(Enum):
    """The ways in which a disk operation can fail."""

    ERROR = "error"
    """The operation fails and has no effect."""
    SHORT = "short"
    """A write fails after writing part of its data."""
    MISDIRECTED = "misdirected"
    """The operation accesses the wrong location and reports success."""


class Pending(msgspec.Struct, frozen=True):
    """A fault that will affect the next matching operation."""

    operation: str
    failure: FailureKind
    part: str | None
    """Substring that the path must contain, or None to match any path."""
    random: Random
    """Random generator for details that depend on the operation's size."""
    place: Place | None = None
    """Target of a misdirected operation, or None to choose a random target."""
    then: Callable[[], None] | None = None
    """Called when the fault occurs."""

    def happens(self) -> None:
        """Report that the fault occurred by calling `then`, if set."""
        if self.then is not None:
            self.then()


class FlippedBit(NamedTuple):
    """A flipped bit that has not been read yet."""

    file: FileOnDisk
    offset: int
    byte: int
    """The value of the damaged byte."""
    then: Callable[[], None]

    def is_read(self, file: FileOnDisk, offset: int, length: int) -> bool:
        """Return whether a read of the given byte range includes the flipped bit."""
        if file is not self.file or not offset <= self.offset < offset + length:
            return False
        return self.offset < len(file.content) and file.content[self.offset] == self.byte


class DiskFaults:
    """The pending faults and artificial latencies of a simulated disk."""

    def __init__(self) -> None:
        self._pending: list[Pending] = []
        self._slow: list[tuple[str, str | None, int]] = []
        self.flipped: list[FlippedBit] = []
        """Flipped bits that have not been read yet, which persist across crashes and calls to `clear`."""

    def __bool__(self) -> bool:
        return bool(self._pending or self._slow or self.flipped)

    def add(self, pending: Pending, count: int) -> None:
        """Apply a fault to the next `count` operations that match it."""
        self._pending += [pending] * count

    def take(self, operation: str, path: str, failure: FailureKind) -> Pending | None:
        """Remove and return the first matching fault, or return None."""
        for position, pending in enumerate(self._pending):
            if pending.operation == operation and pending.failure is failure and _fits(pending.part, path):
                del self._pending[position]
                return pending
        return None

    def report_flipped_bits(self, file: FileOnDisk, offset: int, length: int) -> None:
        """Run the callback for each flipped bit in the byte range being read."""
        if self.flipped:
            met = [bit for bit in self.flipped if bit.is_read(file, offset, length)]
            self.flipped = [bit for bit in self.flipped if bit not in met]
            for bit in met:
                bit.then()

    def put_back(self, pending: Pending) -> None:
        """Requeue a fault that could not be applied, so that it affects the next matching operation."""
        self._pending.insert(0, pending)

    def slow(self, operation: str, part: str | None, latency_us: int) -> None:
        """Set the latency for all later calls to an operation, or remove the latency if `latency_us` is 0."""
        self._slow = [entry for entry in self._slow if entry[:2] != (operation, part)]
        if latency_us:
            self._slow.append((operation, part, latency_us))

    def latency_us(self, operation: str, path: str) -> int:
        """Return the injected latency for an operation on `path`, in microseconds."""
        return sum([took for slow, part, took in self._slow if slow == operation and _fits(part, path)])

    def process_died(self) -> None:
        """Cancel the errors that were planned for the crashed process.

        Pending misdirections remain, because they are hardware faults.
        """
        self._pending = [pending for pending in self._pending if pending.failure is FailureKind.MISDIRECTED]

    def clear(self) -> None:
        """Cancel all pending faults and artificial latencies."""
        self._pending.clear()
        self._slow.clear()


class Misdirection(NamedTuple):
    """The byte range of an operation that is misdirected, and its target."""

    begin: int
    """Offset of the first misdirected byte in the intended file."""
    length: int
    path: str
    offset: int
    """Offset in the file that is accessed instead."""


def misdirect(
    files: Mapping[str, FileOnDisk], path: str, begin: int, length: int, pending: Pending
) -> Misdirection | None:
    """Choose a wrong location for a disk operation, or return None if no location is large enough.

    Disks misdirect whole sectors, so the offset within the sector is preserved.
    """
    if pending.place is not None:
        other, offset = pending.place
        fits = other in files and offset + length <= len(files[other].content)
        return Misdirection(begin, length, other, offset) if fits else None
    random = pending.random
    end = begin + length
    sector = random.randrange(begin // SECTOR_BYTES, (end - 1) // SECTOR_BYTES + 1) * SECTOR_BYTES
    start = max(begin, sector)
    spans = [(begin, length), (start, min(end, sector + SECTOR_BYTES) - start)]
    random.shuffle(spans)
    for start, size in spans:
        places = [
            (other, offset)
            for other in sorted(files)
            for offset in range(start % SECTOR_BYTES, len(files[other].content) - size + 1, SECTOR_BYTES)
            if other != path or abs(offset - start) >= size
        ]
        if places:
            return Misdirection(start, size, *random.choice(places))
    return None


def _fits(part: str | None, path: str) -> bool:
    return part is None or part in path
