"""Track which batch bodies are stored, which are being fetched, and where each batch was committed.

The runtime stores the bytes; the replica handles only references. A requested body is accepted from any peer: a
proposal or a commit names it, and its digest proves that it is the right one.
"""

from collections import deque
from collections.abc import Container, Iterable, Iterator, Sequence
from dataclasses import dataclass
from itertools import accumulate, takewhile

from bftkit.core.batch import BatchBody, BatchRef
from bftkit.core.ids import ReplicaIndex
from bftkit.core.outputs import Send
from bftkit.protocol.reconfig.commands import AnyControl, decode_control
from bftkit.replication.replica.messages import MAX_LISTED, FetchBodies
from bftkit.replication.replica.outputs import SendBody
from bftkit.replication.replica.settings import ReplicaSettings

RETRY_EACH_BELOW = 32
"""Maximum number of missing bodies for which every request is retried on each tick.

If more are missing and bodies keep arriving, the rest are probably in flight.
"""

TICKS_WHILE_FLOWING = 8
"""Number of ticks after which a committed body is requested again, even if other bodies are still arriving."""

RENEWED_BYTES = 16_777_216
"""Maximum total size of the old batch bodies that are rewritten to the log at a time.

The value is a quarter of the write backlog limit.
"""


@dataclass(eq=False, slots=True)
class _Fetch:
    """The fetch state of a missing batch body."""

    sources: deque[ReplicaIndex]
    """The peers to request the body from, in order."""
    ticks: int = 0
    """Number of timer ticks since the body was last requested."""


class BodyIndex:
    """An index of the batch bodies that are stored or being fetched.

    Methods that request bodies return the messages to send.
    """

    def __init__(self, settings: ReplicaSettings) -> None:
        self._settings = settings
        self._held: dict[bytes, BatchRef] = {}
        """Locally stored batches, by digest."""
        self._wanted: dict[bytes, _Fetch] = {}
        """Bodies that are being fetched, by digest."""
        self.commands: dict[bytes, AnyControl] = {}
        """The command in each locally stored control batch, by batch digest."""
        self._arrived = False
        """Whether a missing body has arrived since the last tick."""
        self._index: dict[bytes, int] = {}
        """Index of each body in the durable log, in ascending order."""
        self._decided_at: dict[bytes, int] = {}
        """Log position of each decided batch, excluding void batches (those that reuse a sequence number)."""
        self._needed_before = 0
        """Lowest log index that was needed at the last snapshot, ignoring batch bodies."""

    def enter_epoch(self, settings: ReplicaSettings) -> tuple[bytes, ...]:
        """Discard all undecided batches and return the digests of the stored bodies to delete."""
        self._settings = settings
        gone = self.discard([digest for digest in (*self._held, *self._wanted) if digest not in self._decided_at])
        for wanted in self._wanted.values():
            wanted.sources = self._sources(())  # replica indices may have changed
        return gone

    def holds(self, ref: BatchRef) -> bool:
        """Return whether the body is stored locally and matches every field of `ref`."""
        # The digest alone does not suffice: a Byzantine leader can name a batch correctly and claim a false size.
        return self._held.get(ref.digest) == ref

    def ref_of(self, digest: bytes) -> BatchRef | None:
        """Return the reference for `digest`, or None if the body is not stored locally."""
        return self._held.get(digest)

    @property
    def held(self) -> Iterable[BatchRef]:
        """Return the batches whose bodies are stored locally."""
        return self._held.values()

    def is_known(self, digest: bytes) -> bool:
        """Return whether a body with this digest is stored locally."""
        return digest in self._held

    def is_wanted(self, digest: bytes) -> bool:
        """Return whether a body is being fetched."""
        return digest in self._wanted

    def is_committed(self, digest: bytes) -> bool:
        """Return whether a batch is committed, not void, and not yet trimmed."""
        return digest in self._decided_at

    def is_undecided(self, digest: bytes) -> bool:
        """Return whether a batch is stored locally and still undecided."""
        return digest in self._held and digest not in self._decided_at

    def store(self, body: BatchBody, index: int) -> None:
        """Add a batch body that was appended to the log at `index`."""
        digest = body.ref.digest
        self._held[digest] = body.ref
        self._index.pop(digest, None)  # keeps `_index` sorted, so that its first entry is the lowest
        self._index[digest] = index
        if body.ref.control and (command := decode_control(body.blob)) is not None:
            self.commands[digest] = command
        # Only requested bodies count: they show that peers are answering, so that `ask_again` need not repeat every
        # request.
        self._arrived |= self._wanted.pop(digest, None) is not None

    def rewritten(self, digest: bytes, index: int) -> None:
        """Record that a body was appended to the log again."""
        del self._index[digest]
        self._index[digest] = index

    # -- fetch and serve ------------------------------------------------------------------------------------------

    def want(self, refs: Sequence[BatchRef], sources: tuple[ReplicaIndex, ...]) -> list[Send]:
        """Request missing bodies from the first source.

        Retries go to the other sources, then to all peers.
        """
        missing = [ref.digest for ref in refs if ref.digest not in self._held]
        for digest in missing:
            self._wanted[digest] = _Fetch(self._sources(sources))
        return self._request(missing)

    def _sources(self, first: tuple[ReplicaIndex, ...]) -> deque[ReplicaIndex]:
        """Return the peers to try, in order.

        Learners are included last, because they may have been promoted and may be the only peers that are up.
        """
        own = self._settings.own
        return deque(peer for peer in dict.fromkeys((*first, *self._settings.others)) if peer != own)

    def ask_again(self, executed: int, requested: Container[bytes]) -> list[Send]:
        """Request missing bodies from their next source.

        Call this at every tick.

        A body is abandoned unless a position above `executed` needs it, or the engine has `requested` it.
        """
        self._wanted = {
            digest: wanted
            for digest, wanted in self._wanted.items()
            if digest in requested or self._decided_at.get(digest, 0) > executed
        }
        flows, self._arrived = self._arrived and len(self._wanted) > RETRY_EACH_BELOW, False
        return self._request([digest for digest in self._wanted if not (flows and self._is_coming(digest))])

    def _is_coming(self, digest: bytes) -> bool:
        """Count a tick for a missing body and return whether to postpone its retry.

        Only committed bodies can wait, because no vote depends on them.
        """
        self._wanted[digest].ticks += 1
        return digest in self._decided_at and self._wanted[digest].ticks < TICKS_WHILE_FLOWING

    def _request(self, digests: list[bytes]) -> list[Send]:
        by_source: dict[ReplicaIndex, list[bytes]] = {}
        for digest in digests:
            wanted = self._wanted[digest]
            wanted.ticks = 0
            if wanted.sources:
                by_source.setdefault(wanted.sources[0], []).append(digest)
                wanted.sources.rotate(-1)
        return [
            Send(source, FetchBodies(tuple(asked[start : start + MAX_LISTED])))
            for source, asked in by_source.items()
            for start in range(0, len(asked), MAX_LISTED)
        ]

    def serve(self, sender: ReplicaIndex, digests: tuple[bytes, ...]) -> list[SendBody]:
        """Return one `SendBody` output for each distinct requested body that is stored locally."""
        # Without `dict.fromkeys`, one small request that repeats a digest would make this replica send the body many
        # times.
        return [SendBody(sender, self._held[digest]) for digest in dict.fromkeys(digests) if digest in self._held]

    # -- commit and discard ---------------------------------------------------------------------------------------

    def record_commits(self, refs: Iterable[BatchRef], position: int) -> list[BatchRef]:
        """Mark batches as committed at `position`, and return those whose bodies are missing."""
        missing: list[BatchRef] = []
        for ref in refs:
            self._decided_at[ref.digest] = position
            if ref.digest not in self._held:
                missing.append(ref)
        return missing

    def forget_commits(self, refs: Iterable[BatchRef]) -> None:
        """Clear the committed status of batches that were ordered after the end of their epoch."""
        for ref in refs:
            self._decided_at.pop(ref.digest, None)

    def discard_through(self, position: int) -> tuple[bytes, ...]:
        """Discard the batches committed up to `position`, and return the digests of the bodies to delete."""
        return self.discard([digest for digest, decided in self._decided_at.items() if decided <= position])

    def discard(self, digests: Sequence[bytes]) -> tuple[bytes, ...]:
        """Remove batches from the index and return the digests of the stored bodies to delete."""
        here = tuple(digest for digest in digests if digest in self._held)
        for digest in digests:
            for known in (self._wanted, self._decided_at, self._held, self._index, self.commands):
                known.pop(digest, None)
        return here

    # -- the durable log ------------------------------------------------------------------------------------------

    def indices(self) -> Iterator[tuple[bytes, int]]:
        """Yield the digest and log index of each stored body."""
        return iter(self._index.items())

    @property
    def oldest_index(self) -> int | None:
        """Return the lowest log index of any stored body, or None if there is none."""
        return next(iter(self._index.values()), None)

    def note_needed(self, needed: int) -> int:
        """Record the lowest log index that is needed for records other than batch bodies.

        Returns:
            The lowest log index that is needed when batch bodies are included.
        """
        self._needed_before = needed
        return min(needed, self.oldest_index or needed)

    def stale_bodies(self) -> tuple[BatchRef, ...]:
        """Return up to `RENEWED_BYTES` of old bodies that are the only obstacle to trimming the log.

        A body is stale if it is older than every other record that was needed at the last snapshot.
        """
        before = self._needed_before
        refs = [self._held[digest] for digest in takewhile(lambda digest: self._index[digest] < before, self._index)]
        sizes = accumulate(ref.size for ref in refs)
        return tuple(ref for ref, size in zip(refs, sizes, strict=True) if size <= RENEWED_BYTES)

    @property
    def missing(self) -> tuple[bytes, ...]:
        """Return the digests of the bodies that are being fetched."""
        return tuple(self._wanted)

    @property
    def is_fetching(self) -> bool:
        """Return whether any body is being fetched."""
        return bool(self._wanted)

    @property
    def decided_count(self) -> int:
        """Return the number of committed batches in the index."""
        return len(self._decided_at)

    def __len__(self) -> int:
        return len(self._held)
