"""Pending faults of a simulated disk."""

from enum import Enum
from random import Random

import msgspec


class FailureKind(Enum):
    """The ways in which a disk operation can fail."""

    ERROR = "error"
    """The operation fails and has no effect."""
    SHORT = "short"
    """A write fails after writing part of its data."""


class Pending(msgspec.Struct, frozen=True):
    """A fault that will affect the next matching operation."""

    operation: str
    failure: FailureKind
    part: str | None
    """Substring that the path must contain, or None to match any path."""
    random: Random
    """Random generator for details that depend on the operation's size."""


class DiskFaults:
    """The pending faults and artificial latencies of a simulated disk."""

    def __init__(self) -> None:
        self._pending: list[Pending] = []
        self._slow: list[tuple[str, str | None, int]] = []

    def __bool__(self) -> bool:
        return bool(self._pending or self._slow)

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

    def slow(self, operation: str, part: str | None, latency_us: int) -> None:
        """Set the latency for all later calls to an operation, or remove the latency if `latency_us` is 0."""
        self._slow = [entry for entry in self._slow if entry[:2] != (operation, part)]
        if latency_us:
            self._slow.append((operation, part, latency_us))

    def latency_us(self, operation: str, path: str) -> int:
        """Return the injected latency for an operation on `path`, in microseconds."""
        return sum([took for slow, part, took in self._slow if slow == operation and _fits(part, path)])

    def process_died(self) -> None:
        """Cancel the errors that were planned for the crashed process."""
        self._pending.clear()

    def clear(self) -> None:
        """Cancel all pending faults and artificial latencies."""
        self._pending.clear()
        self._slow.clear()


def _fits(part: str | None, path: str) -> bool:
    return part is None or part in path
