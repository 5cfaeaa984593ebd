"""Hold back a replica's outputs until the log records that they depend on are durable.

The runtime and the simulator both pass all outputs of a replica through this gate. It appends log records immediately,
and delays every later output until the log is durable up to the last barrier. Outputs that are marked `early` or
invisible to peers may pass the barrier. No message passes the start of an epoch, because the runtime must enter the
epoch before it can sign, encode or decode that epoch's messages.
"""

from collections import deque
from collections.abc import Callable, Iterable

from bftkit.core.outputs import Broadcast, CancelTimer, Send, SetTimer
from bftkit.replication.replica.outputs import Append, DeleteBodies, EnterEpoch, ReplicaOutput, SendBody

# Timers are local, and batch bodies carry no signature of the replica that sends them.
_HARMLESS = frozenset((SetTimer, CancelTimer, SendBody))

_MESSAGES = frozenset((Send, Broadcast))


class DurabilityGate:
    """Delays outputs until the preceding barrier record is on disk.

    `append` writes an `Append` and returns its log index. `durable_index` is the highest index that is already on disk.
    """

    __slots__ = ("_append", "_appended", "_barrier", "_durable", "_entering", "_waiting")

    def __init__(self, append: Callable[[Append], int], durable_index: int) -> None:
        self._append = append
        self._appended = durable_index
        self._barrier = durable_index
        self._durable = durable_index
        self._entering = 0
        """Number of queued `EnterEpoch` outputs."""
        self._waiting: deque[tuple[int, ReplicaOutput]] = deque()
        """Queued outputs, each with the log index that must be durable before it is released."""

    @property
    def needs_sync(self) -> bool:
        """Return whether any output is waiting for a disk sync."""
        return bool(self._waiting)

    @property
    def has_unsynced(self) -> bool:
        """Return whether the log has records that are not durable yet."""
        return self._appended > self._durable

    @property
    def depth(self) -> int:
        """Return the number of queued outputs."""
        return len(self._waiting)

    def submit(self, outputs: Iterable[ReplicaOutput]) -> list[ReplicaOutput]:
        """Submit outputs in order and return those that can be performed now.

        `durable` releases the rest.
        """
        ready: list[ReplicaOutput] = []
        for output in outputs:
            kind = type(output)
            if kind is Append:
                self._appended = self._append(output)  # type: ignore[arg-type]  # narrowed by the type test
                # Outputs do not wait for records without a barrier. Commits are such records: after a crash, the engine
                # or a peer supplies them again (decision 0007).
                if output.barrier:  # type: ignore[union-attr]
                    self._barrier = self._appended
            # Like `Append`, `DeleteBodies` never waits. If delayed, it could delete a body that has since been stored
            # again.
            elif (
                self._barrier <= self._durable
                or kind is DeleteBodies
                or (not self._entering and _bypasses_barrier(output))
            ):
                ready.append(output)
            else:
                # While an `EnterEpoch` waits, even timers and bodies after it must wait: they belong to the new epoch.
                self._entering += kind is EnterEpoch
                self._waiting.append((self._barrier, output))
        return ready

    def durable(self, index: int) -> list[ReplicaOutput]:
        """Record that the log is durable up to `index`, and return the released outputs in order."""
        self._durable = max(self._durable, index)
        ready: list[ReplicaOutput] = []
        entering = self._entering
        # The log indices in the queue ascend, so the first one that is not durable ends the search.
        while self._waiting and self._waiting[0][0] <= self._durable:
            output = self._waiting.popleft()[1]
            self._entering -= type(output) is EnterEpoch
            ready.append(output)
        if entering and not self._entering:
            # These outputs waited only for the epoch. Released later, an old `SetTimer` would undo a newer
            # `CancelTimer`.
            ready += [output for _, output in self._waiting if _bypasses_barrier(output)]
            self._waiting = deque(entry for entry in self._waiting if not _bypasses_barrier(entry[1]))
        return ready


def _bypasses_barrier(output: ReplicaOutput) -> bool:
    """Return whether an output may be released before the preceding log records are durable."""
    kind = type(output)
    return kind in _HARMLESS or (kind in _MESSAGES and output.early)  # type: ignore[union-attr]  # see `_MESSAGES`
