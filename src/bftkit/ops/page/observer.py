"""Follow one node through its monitor port."""

import time
from collections import deque
from typing import NamedTuple

from bftkit.chain import StatusDocument
from bftkit.errors import ConfigurationError, NotReady
from bftkit.ops.home import Home
from bftkit.ops.page.timeline import KINDS, Entry, EntryKind, Names, entry_of, keep
from bftkit.ops.status import fetch_events, fetch_status

RATE_SAMPLES = 4
"""Number of answers over which a node's block rate is measured."""

MAX_EVENTS = 256
"""Number of events that are read in one round."""

_LARGEST = 2**53
"""The bound on a node's numbers, within which a browser calculates exactly."""


class Observation(NamedTuple):
    """What is known of a node."""

    name: str
    status: StatusDocument | None = None
    """The answer to the last request."""
    error: str = ""
    """Why there is no status. It is empty until the first request has ended."""
    key: str | None = None
    """The node's last known key."""
    rate: float | None = None
    """Blocks per second."""
    entries: tuple[Entry, ...] = ()


def bounded(number: int) -> int:
    """Return the nearest number that a float holds exactly."""
    return max(-_LARGEST, min(number, _LARGEST))


class Observer:
    """One thread calls `poll`, and any thread may read `observation`, so a slow node delays no other."""

    def __init__(self, name: str, node: Home | str, names: Names, key: str | None = None) -> None:
        self._node, self._names = node, names
        self._run: tuple[int, str] | None = None
        self._last_event = 0
        self._heights: deque[tuple[float, int]] = deque(maxlen=RATE_SAMPLES)
        self._entries: dict[EntryKind, list[Entry]] = {kind: [] for kind in KINDS}
        self.observation: Observation = Observation(name, key=key)

    def poll(self) -> None:
        """Ask the node for its status and its new events. This method blocks."""
        before, status, error, rate = self.observation, None, "", None
        try:
            status = fetch_status(self._node)
            now = time.time()
            if self._run != (run := (status.started_ms, status.key)):
                self._run, self._last_event = run, 0
                self._heights.clear()
            rate = self._rate(status)
            if status.last_event > self._last_event:
                self._read_events(status, now)
        except (NotReady, ConfigurationError, OSError) as failure:
            if status is None:  # otherwise the next round asks for the events again
                error = self._names.within(str(failure))
                self._heights.clear()
        if status is None and before.status is not None:
            keep(self._entries["down"], Entry(time.time(), "down", f"{before.name} does not answer"))
        entries = tuple(entry for kept in self._entries.values() for entry in kept)
        self.observation = Observation(before.name, status, error, status.key if status else before.key, rate, entries)

    def _rate(self, status: StatusDocument) -> float | None:
        if status.is_catching_up:
            self._heights.clear()
        self._heights.append(last := (time.monotonic(), bounded(status.height)))
        seconds, blocks = last[0] - self._heights[0][0], last[1] - self._heights[0][1]
        return max(0, blocks) / seconds if seconds > 0 else None

    def _read_events(self, status: StatusDocument, now: float) -> None:
        for event in fetch_events(self._node, self._last_event)[:MAX_EVENTS]:
            if self._last_event < event.number <= status.last_event:
                self._last_event = bounded(event.number)
                age_s = min(max(0, bounded(status.now_ms - event.time_ms)) / 1_000, now)  # a node's clock may be wrong
                if entry := entry_of(event, now - age_s, self.observation.name, self._names):
                    keep(self._entries[entry.kind], entry)
