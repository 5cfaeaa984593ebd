"""The queue of batches that a leader has been offered."""

from collections.abc import Container, Iterator
from itertools import islice

from bftkit.core.batch import BatchRef


class PendingBatches:
    """Batches waiting to be ordered, in the order of the offers.

    The queue never drops a batch. The host limits how many offers are open at once.
    """

    __slots__ = ("_by_digest",)

    def __init__(self) -> None:
        # A dictionary preserves insertion order, and can remove a batch from anywhere when its offer is withdrawn.
        self._by_digest: dict[bytes, BatchRef] = {}

    def __len__(self) -> int:
        return len(self._by_digest)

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
        # Comparing digests is not enough: a Byzantine leader may pair a valid digest with a wrong height or parent.
        return self._by_digest.get(ref.digest) == ref

    def add(self, ref: BatchRef) -> None:
        """Append a batch, unless it is queued already.

        Args:
            ref: The batch's reference.
        """
        self._by_digest.setdefault(ref.digest, ref)

    def discard(self, digest: bytes) -> None:
        """Remove a batch if it is queued.

        Args:
            digest: The batch's digest.
        """
        self._by_digest.pop(digest, None)

    def take(self, max_batches: int) -> list[BatchRef]:
        """Remove the oldest batches for the next proposal.

        Args:
            max_batches: Maximum number of batches to remove.

        Returns:
            The removed references.
        """
        return [self._by_digest.pop(ref.digest) for ref in self.choose(max_batches, ())]

    def choose(self, max_batches: int, taken: Container[bytes]) -> list[BatchRef]:
        """Select batches like `take`, but leave them in the queue.

        Args:
            max_batches: Maximum number of batches to select.
            taken: Digests of batches to skip.

        Returns:
            The selected references.
        """
        return list(islice((ref for ref in self if ref.digest not in taken), max_batches))
