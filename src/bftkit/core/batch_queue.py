"""The queue of batches waiting to be proposed, with fair scheduling across origins."""

from collections.abc import Container, Iterator

from bftkit.core.batch import BatchRef
from bftkit.core.ids import ReplicaIndex

SMALL_PROPOSAL_BYTES = 8_192
"""Total size of in-flight batches below which a leader proposes without waiting for more batches."""


class PendingBatches:
    """Batches waiting to be ordered: FIFO for each origin, round robin across origins.

    The queue never drops a batch. The host limits how many batches per origin it passes to the engine.

    Args:
        members: Number of members in the group.
    """

    __slots__ = ("_by_digest", "_next_origin", "_queues")

    def __init__(self, members: int) -> None:
        # Dictionaries preserve insertion order, so each acts as a queue that also supports constant-time removal of a
        # batch that another leader has ordered.
        self._queues: list[dict[bytes, BatchRef]] = [{} for _ in range(members)]
        self._by_digest: dict[bytes, BatchRef] = {}
        # The cursor persists across proposals. If each proposal started at member 0, small proposals would starve the
        # last members.
        self._next_origin: ReplicaIndex = 0

    def __len__(self) -> int:
        return len(self._by_digest)

    def __contains__(self, digest: bytes) -> bool:
        return digest in self._by_digest

    def __iter__(self) -> Iterator[BatchRef]:
        """Iterate over all batches in the order in which they were added."""
        return iter(self._by_digest.values())

    def holds(self, ref: BatchRef) -> bool:
        """Check whether a batch is queued, comparing all fields of its reference.

        Args:
            ref: The reference to look up.

        Returns:
            Whether an identical reference is in the queue.
        """
        # Comparing digests is not enough: a Byzantine leader may pair a valid digest with a wrong size or count.
        return self._by_digest.get(ref.digest) == ref

    def add(self, ref: BatchRef) -> bool:
        """Append a batch to its origin's queue.

        Args:
            ref: The batch's reference.

        Returns:
            False if the batch was already queued, otherwise True.
        """
        if ref.digest in self._by_digest:
            return False
        self._by_digest[ref.digest] = ref
        self._queues[ref.origin][ref.digest] = ref
        return True

    def should_propose(self, in_flight: int, size: int, max_batches: int) -> bool:
        """Decide whether to send another proposal while earlier proposals may still be in flight.

        A decision costs the same regardless of how many batches it orders. While little data is in flight, one queued
        batch is enough. Otherwise the queue must hold twice as many batches as are in flight, or a full proposal. Under
        load this yields a few large proposals, and delays a batch by at most one decision.

        Args:
            in_flight: Number of batches in undecided proposals.
            size: Total size of those batches in bytes.
            max_batches: Maximum number of batches per proposal.

        Returns:
            Whether the leader should propose now.
        """
        # Decision 0041 has the measurements, and the rules that were rejected.
        return len(self._by_digest) >= (1 if size < SMALL_PROPOSAL_BYTES else min(2 * in_flight, max_batches))

    def discard(self, digest: bytes) -> BatchRef | None:
        """Remove a batch if it is queued.

        Args:
            digest: The batch's digest.

        Returns:
            The removed reference, or None.
        """
        ref = self._by_digest.pop(digest, None)
        if ref is not None:
            self._queues[ref.origin].pop(digest, None)
        return ref

    def take(self, max_batches: int) -> list[BatchRef]:
        """Remove the batches for the next proposal, round robin across origins.

        Args:
            max_batches: Maximum number of batches to remove.

        Returns:
            The removed references.
        """
        taken: list[BatchRef] = []
        origins = len(self._queues)
        idle = 0
        # `idle` counts successive origins without a batch. After a whole round of them the queues are empty.
        while len(taken) < max_batches and idle < origins:
            queue = self._queues[self._next_origin]
            self._next_origin = (self._next_origin + 1) % origins
            if not queue:
                idle += 1
                continue
            idle = 0
            digest = next(iter(queue))
            taken.append(queue.pop(digest))
            del self._by_digest[digest]
        return taken

    def choose(self, max_batches: int, taken: Container[bytes]) -> list[BatchRef]:
        """Select batches like `take`, but leave them in the queue.

        Args:
            max_batches: Maximum number of batches to select.
            taken: Digests of batches to skip.

        Returns:
            The selected references.
        """
        origins = len(self._queues)
        # Each origin's generator resumes after the last chosen batch, so each queue is scanned at most once.
        free = [(ref for digest, ref in queue.items() if digest not in taken) for queue in self._queues]
        chosen: list[BatchRef] = []
        idle = 0
        while len(chosen) < max_batches and idle < origins:
            ref = next(free[self._next_origin], None)
            self._next_origin = (self._next_origin + 1) % origins
            if ref is None:
                idle += 1
            else:
                idle = 0
                chosen.append(ref)
        return chosen
