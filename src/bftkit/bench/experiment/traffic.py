"""Count what members send to each other, by purpose, in files that the load generator reads.

``python -m bftkit.bench.experiment.traffic [--parent PID] FOLDER...`` runs nodes that do so.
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
from bftkit.protocol.wire.framing import TYPE_PLACE, FrameType

ORDERING, SPREADING, OTHER = range(3)
PURPOSES: dict[int, int] = {FrameType.VOTE: ORDERING, FrameType.PROPOSAL: ORDERING, FrameType.BODY: SPREADING}
_COUNTS = Layout("6q")
"""Messages and bytes, in turn, for each field of `Traffic`."""


def purpose_of(frame: bytes | memoryview) -> int:
    """Return the index of the field of `Traffic` that counts a frame, given at least its header."""
    return PURPOSES.get(frame[TYPE_PLACE], OTHER)


class CountingTransport:
    """A `Transport` that counts the frames that another one accepts. The file is mapped, so this needs no write."""

    def __init__(self, inner: Transport, file: Path) -> None:
        self._inner = inner
        with file.open("a+b") as opened:
            opened.truncate(_COUNTS.size)
            self._counts = memoryview(mmap.mmap(opened.fileno(), _COUNTS.size)).cast("q")

    def __getattr__(self, name: str) -> Any:
        return getattr(self._inner, name)

    def send(self, peer: str, priority: int, buffers: Sequence[bytes | memoryview]) -> bool:
        """Send one frame; False if it was dropped."""
        if is_sent := self._inner.send(peer, priority, buffers):
            place = 2 * purpose_of(buffers[0])
            self._counts[place] += 1
            self._counts[place + 1] += sum(map(len, buffers))
        return is_sent


def read_counts(net: Path) -> list[int]:
    """Return the sums over all members of a testnet that count; zeros if none does."""
    rows = [_COUNTS.unpack(file.read_bytes().ljust(_COUNTS.size, b"\0")) for file in net.glob("*.traffic")]
    return [sum(row[place] for row in rows) for place in range(6)]


def per_decision(counts: Sequence[int], messages_per_decision: float | None) -> tuple[Traffic | None, Traffic | None]:
    """Return messages and bytes for one decision, from the growth of `read_counts`.

    The total comes from the members' status, which has messages and decisions of the same moment.
    """
    if not messages_per_decision or not any(counts):
        return None, None
    shares = [count * messages_per_decision / sum(counts[::2]) for count in counts]
    return Traffic(*shares[::2]), Traffic(*shares[1::2])


def main(arguments: Sequence[str]) -> int:
    """Run the nodes of some folders of one testnet, and return the exit code."""

    def adapt(parts: NodeComponents) -> NodeComponents:
        file = Path(arguments[-1]).with_name(f"{parts.settings.name}.traffic")
        return msgspec.structs.replace(parts, transport=cast("Transport", CountingTransport(parts.transport, file)))

    return multi_node.main(arguments, adapt)


if __name__ == "__main__":
    raise SystemExit(main(sys.argv[1:]))
