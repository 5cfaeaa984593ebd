"""Count the traffic between members by purpose, and store the counters in files for the load generator.

``python -m bftkit.bench.experiment.traffic [--parent PID] DIRECTORY...`` runs nodes with counting enabled.
"""

import mmap
import sys
from collections.abc import Sequence
from pathlib import Path
from struct import Struct as Layout
from typing import Any, cast

import msgspec

from bftkit.bench.load import multi_node
from bftkit.bench.results import Traffic
from bftkit.host.network.transport import Transport
from bftkit.node.components import NodeComponents
from bftkit.protocol.wire.framing import TYPE_OFFSET, FrameType

ORDERING, SPREADING, OTHER = range(3)
PURPOSES: dict[int, int] = {FrameType.VOTE: ORDERING, FrameType.PROPOSAL: ORDERING, FrameType.BODY: SPREADING}
_COUNTS = Layout("6q")
"""The layout of a counter file, which holds a message count and a byte count for each field of `Traffic`."""


def purpose_of(frame: bytes | memoryview) -> int:
    """Classify a frame by its header, and return the index of the matching `Traffic` field."""
    return PURPOSES.get(frame[TYPE_OFFSET], OTHER)


class CountingTransport:
    """Wraps a `Transport` and counts sent frames in a memory-mapped file, which avoids system calls."""

    def __init__(self, inner: Transport, file: Path) -> None:
        self._inner = inner
        with file.open("a+b") as opened:
            opened.truncate(_COUNTS.size)
            self._counts = memoryview(mmap.mmap(opened.fileno(), _COUNTS.size)).cast("q")

    def __getattr__(self, name: str) -> Any:
        return getattr(self._inner, name)

    def send(self, peer: str, priority: int, buffers: Sequence[bytes | memoryview]) -> bool:
        """Send and count one frame.

        Return False if the frame was dropped.
        """
        if is_sent := self._inner.send(peer, priority, buffers):
            index = 2 * purpose_of(buffers[0])
            self._counts[index] += 1
            self._counts[index + 1] += sum(map(len, buffers))
        return is_sent


def read_counts(net: Path) -> list[int]:
    """Return the traffic counters summed over a testnet's members, or zeros if counting is disabled."""
    rows = [_COUNTS.unpack(file.read_bytes().ljust(_COUNTS.size, b"\0")) for file in net.glob("*.traffic")]
    return [sum(row[index] for row in rows) for index in range(6)]


def per_decision(counts: Sequence[int], messages_per_decision: float | None) -> tuple[Traffic | None, Traffic | None]:
    """Return the messages and bytes per decision, given the increase in `read_counts` during a run.

    The counts are scaled to `messages_per_decision`, which is more accurate because a member's status samples messages
    and decisions at the same moment.
    """
    if not messages_per_decision or not any(counts):
        return None, None
    shares = [count * messages_per_decision / sum(counts[::2]) for count in counts]
    return Traffic(*shares[::2]), Traffic(*shares[1::2])


def main(arguments: Sequence[str]) -> int:
    """Run the nodes in the given directories with traffic counting, and return the exit code."""

    def adapt(parts: NodeComponents) -> NodeComponents:
        file = Path(arguments[-1]).with_name(f"{parts.settings.name}.traffic")
        return msgspec.structs.replace(parts, transport=cast("Transport", CountingTransport(parts.transport, file)))

    return multi_node.main(arguments, adapt)


if __name__ == "__main__":
    raise SystemExit(main(sys.argv[1:]))
