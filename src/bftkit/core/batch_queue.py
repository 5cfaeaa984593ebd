"""Queue of batches that wait to be proposed, fair among their origins."""

from collections.abc import Container, Iterator

from bftkit.core.batch import BatchRef
from bftkit.core.ids import ReplicaIndex

LITTLE_BYTES = 8_192
"""While undecided proposals name fewer bytes than this together, another proposal costs the members little."""


class PendingBatches:
    """Batches that wait to be ordered: first in, first out for each origin, round robin among origins.

    Nothing is dropped here. The replica limits how many batches of one origin it passes to the engine.
    """

    __slots__ = ("_by_digest", "_next_origin", "_queues")

    def __init__(self, members: int) -> None:
        # Dictionaries keep the order of insertion. So each one is a queue, and a batch in its middle can be removed in
        # constant time once another leader has ordered it.
        self._queues: list[dict[bytes, BatchRef]] = [{} for _ in range(members)]
        self._by_digest: dict[bytes, BatchRef] = {}
        # This place lasts from one proposal to the next. If each proposal began with member 0, small proposals would
        # never reach the batches of the last members.
        self._next_origin: ReplicaIndex = 0

    def __len__(self) -> int:
        return len(self._by_digest)

    def __contains__(self, digest: bytes) -> bool:
        return digest in self._by_digest

    def __iter__(self) -> Iterator[BatchRef]:
        """Iterate over all batches in the order in which they were added."""
        return iter(self._by_digest.values())

    def holds(self, ref: BatchRef) -> bool:
        """Return whether exactly this reference waits here."""
        # The digest alone is not enough: a Byzantine leader may name it with a wrong size or count, which no stored
        # body has.
        return self._by_digest.get(ref.digest) == ref

    def add(self, ref: BatchRef) -> bool:
        """Add a batch; return False if it is here already."""
        if ref.digest in self._by_digest:
            return False
        self._by_digest[ref.digest] = ref
        self._queues[ref.origin][ref.digest] = ref
        return True

    def should_propose(self, under_way: int, size: int, most: int) -> bool:
        """Return whether enough batches wait to propose the next ones beside proposals that are not decided yet.

        `under_way` is the number of batches in undecided proposals, `size` their bytes together, `most` the limit of
        one proposal.

        A decision costs the members the same however many batches it orders. So while little is under way, one batch is
        enough. Otherwise twice as many must wait as are under way: under load this gives few large proposals, and no
        batch waits for longer than one decision takes.
        """
        # Decision 0041 has the measurements, and the rules that were rejected.
        return len(self._by_digest) >= (1 if size < LITTLE_BYTES else min(2 * under_way, most))

    def discard(self, digest: bytes) -> BatchRef | None:
        """Remove a batch and return it; return None if it was not here."""
        ref = self._by_digest.pop(digest, None)
        if ref is not None:
            self._queues[ref.origin].pop(digest, None)
        return ref

    def take(self, max_batches: int) -> list[BatchRef]:
        """Remove and return up to `max_batches` batches, one of each origin in turn."""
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
        """Return up to `max_batches` batches that are not in `taken`, one of each origin in turn; remove none."""
        origins = len(self._queues)
        # One generator for each origin: it continues behind the last chosen batch, so each queue is read once at most.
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
