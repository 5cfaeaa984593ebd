"""Buffer for messages of the next epoch that arrive before this replica has entered it.

Members enter an epoch within milliseconds of each other. Without the buffer, the last one would lose the first
proposals until a timeout repeats them.
"""

from typing import Generic, TypeVar

from bftkit.core.ids import ReplicaIndex

MOST_BYTES = 8 * 1024 * 1024
"""Maximum size of the next epoch's messages buffered per peer. Additional messages are dropped."""

MOST_MESSAGES = 4_096
"""Maximum number of the next epoch's messages buffered per peer."""

T = TypeVar("T")


class NextEpochBuffer(Generic[T]):
    """Buffers messages for the next epoch in arrival order, with a quota per peer.

    Members enter an epoch within milliseconds of each other. Without this buffer, the last member to enter would miss
    the first proposals and have to wait for a retransmission.
    """

    def __init__(self) -> None:
        self._waiting: list[tuple[ReplicaIndex, T]] = []
        self._used: dict[ReplicaIndex, tuple[int, int]] = {}

    def __len__(self) -> int:
        return len(self._waiting)

    def hold(self, sender: ReplicaIndex, message: T, size: int) -> bool:
        """Buffer a message; return False and drop it if the sender has exhausted its quota."""
        count, total = self._used.get(sender, (0, 0))
        if count >= MOST_MESSAGES or total + size > MOST_BYTES:
            return False
        self._used[sender] = (count + 1, total + size)
        self._waiting.append((sender, message))
        return True

    def release(self) -> list[tuple[ReplicaIndex, T]]:
        """Remove and return all messages."""
        waiting, self._waiting = self._waiting, []
        self._used.clear()
        return waiting
