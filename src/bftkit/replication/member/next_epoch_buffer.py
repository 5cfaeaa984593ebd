"""Buffer for messages of the next epoch that arrive before this replica has entered it.

Members enter an epoch within milliseconds of each other. Without the buffer, the last one would lose the first
proposals until a timeout repeats them.
"""

from typing import Generic, TypeVar

from bftkit.core.ids import ReplicaIndex

MOST_BYTES = 8 * 1024 * 1024
"""Most bytes kept for one member; further messages are dropped, which every protocol survives."""

MOST_MESSAGES = 4_096
"""Most messages kept for one member."""

T = TypeVar("T")


class NextEpochBuffer(Generic[T]):
    """Early messages in order of arrival, with a quota for each member."""

    def __init__(self) -> None:
        self._waiting: list[tuple[ReplicaIndex, T]] = []
        self._used: dict[ReplicaIndex, tuple[int, int]] = {}

    def __len__(self) -> int:
        return len(self._waiting)

    def hold(self, sender: ReplicaIndex, message: T, size: int) -> bool:
        """Keep a message unless its sender has used up its quota; return whether it is kept."""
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
