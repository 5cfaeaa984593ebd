"""Index of batch bodies: which are here, which are being fetched, and where each batch was committed.

The bytes themselves are in the shell; the replica handles only references. A requested body is accepted from any peer:
a proposal or a commit names it, and its digest proves that it is the right one.
"""

from collections.abc import Container, Iterable, Iterator
from itertools import accumulate, takewhile

from bftkit.core.batch import BatchBody, BatchRef, Flaw
from bftkit.core.ids import ReplicaIndex
from bftkit.core.outputs import Send
from bftkit.reconfig.commands import AnyControl, decode_control
from bftkit.replica.message_cost import batch_us, most_batch_us
from bftkit.replica.messages import MAX_LISTED, FetchBodies
from bftkit.replica.outputs import SendBody

MAX_BODY_REQUESTS = 64
"""Requests for a body that no commit needs; the engine asks again for those that it still needs."""

MAX_OFFERED = 64
"""Offered bodies of one member that are fetched at a time."""

_MAX_OFFER_REQUESTS = 4
"""Requests for a body that was only offered."""

RETRY_EACH_BELOW = 32
"""Missing bodies up to which each is requested at every tick; with more, they are probably on their way."""

TICKS_WHILE_FLOWING = 8
"""Ticks after which a committed body is requested again although many others are arriving."""


RENEWED_BYTES = 16_777_216
"""Bytes of old bodies that are appended to the log again at a time: a quarter of what may wait for the disk."""


class _Fetch:
    """A missing body, the peers to request it from, and the requests so far."""

    __slots__ = ("asked", "named_by", "next", "offered_by", "ref", "sources", "ticks")

    def __init__(self, ref: BatchRef, offered_by: ReplicaIndex | None) -> None:
        self.ref = ref
        self.sources: list[ReplicaIndex] = []
        self.next = 0
        """Index in `sources` of the next peer to ask."""
        self.asked = 0
        """Number of requests."""
        self.ticks = 0
        """Ticks since the last request."""
        self.offered_by = offered_by
        """The member that offered it; None once a proposal or a commit names it."""
        self.named_by: ReplicaIndex | None = None
        """The member whose proposal has named it last; None for an offer."""


class BodyIndex:
    """References to batch bodies. Methods that request bodies return the messages to send."""

    __slots__ = (
        "_arrived",
        "_decided_at",
        "_held",
        "_index",
        "_keep_through",
        "_kept_all_through",
        "_needed_before",
        "_offered",
        "_own",
        "_peers",
        "_prices",
        "_requested_again",
        "_wanted",
        "arrived",
        "commands",
        "flaws",
    )

    def __init__(self, own: ReplicaIndex, members: int) -> None:
        self.enter(own, members)
        self._offered = [0] * members
        """Number of offered bodies that are being fetched from each member."""
        self._held: dict[bytes, BatchRef] = {}
        """Bodies that are here, by digest."""
        self.flaws: dict[bytes, Flaw] = {}
        """The flaws that were found in some of them."""
        self._prices: dict[bytes, int] = {}
        """Microseconds to execute each of those that have arrived since the start."""
        self._wanted: dict[bytes, _Fetch] = {}
        """Bodies that are being fetched, by digest."""
        self._requested_again: set[bytes] = set()
        """Bodies that are here, and that were requested more than once: further answers may come."""
        self.commands: dict[bytes, AnyControl] = {}
        """Reconfiguration command of each control batch whose body is here, by batch digest."""
        self._arrived = False
        """Whether a missing body has arrived since the last tick."""
        self.arrived: list[BatchRef] = []
        """Bodies that have arrived in this step, and that the engine does not know of yet."""
        self._index: dict[bytes, int] = {}
        """Index of each body in the durable log, in ascending order."""
        self._decided_at: dict[bytes, int] = {}
        """Position at which each batch was committed last."""
        self._keep_through: dict[bytes, int] = {}
        """Later position up to which a committed batch must be kept, if there is one."""
        self._kept_all_through = 0
        """Position up to which everything is kept, after a start; 0 if it is passed."""
        self._needed_before = 0
        """Lowest log index that anything but bodies needed at the last call of `stale_bodies`."""

    def enter(self, own: ReplicaIndex, members: int) -> None:
        """Apply the size of the next epoch, and this replica's index in it."""
        self._own = own
        self._peers = [index for index in range(members) if index != own]

    def want_only_decided(self) -> None:
        """Stop to fetch bodies for the engine of an ended epoch; the next engine requests what it needs."""
        for digest in [digest for digest in self._wanted if digest not in self._decided_at]:
            self._stop_fetching(digest)

    def renumber(self, members: int) -> None:
        """Forget the sources of missing bodies, and offers: in the next epoch, the indices mean other replicas."""
        self._offered = [0] * members
        for digest, wanted in list(self._wanted.items()):
            if wanted.offered_by is not None:
                del self._wanted[digest]
            # Without a source, `_request` turns to all peers of the new epoch.
            wanted.sources, wanted.next, wanted.named_by = [], 0, None

    def named_by(self, digest: bytes) -> ReplicaIndex | None:
        """Return the peer whose proposal names a body that is being fetched; None if it is committed or an offer."""
        wanted = self._wanted.get(digest)
        return None if wanted is None or wanted.named_by == self._own or digest in self._decided_at else wanted.named_by

    def holds(self, ref: BatchRef) -> bool:
        """Return whether a body is here, and matches all fields of the reference."""
        # The digest alone does not suffice: a Byzantine leader can name a batch correctly and claim a false size.
        return self._held.get(ref.digest) == ref

    def is_known(self, digest: bytes) -> bool:
        """Return whether a body with this digest is here."""
        return digest in self._held

    def price_us(self, digest: bytes) -> int:
        """Return the microseconds to execute a body that is here; at most so many if it is from before the start."""
        return self._prices.get(digest) or most_batch_us(self._held[digest])

    def is_wanted(self, digest: bytes) -> bool:
        """Return whether a body is being fetched."""
        return digest in self._wanted

    def is_requested(self, digest: bytes) -> bool:
        """Return whether a body that arrives may be an answer to a request, also a late one."""
        return digest in self._wanted or digest in self._requested_again

    def is_requested_again(self, digest: bytes) -> bool:
        """Return whether a body was requested more than once: then also from others than its first source."""
        wanted = self._wanted.get(digest)
        return digest in self._requested_again or (wanted is not None and wanted.asked > 1)

    def offered_by(self, digest: bytes, sender: ReplicaIndex | None = None) -> ReplicaIndex | None:
        """Return the member that offered a body that is being fetched, or None if a proposal or a commit names it.

        Of several such members it is the `sender` of the body if that is one of them, or else the first.
        """
        wanted = self._wanted.get(digest)
        if wanted is None or wanted.offered_by is None:
            return None
        return sender if sender in wanted.sources else wanted.offered_by

    def store(self, body: BatchBody, index: int) -> None:
        """Add a body that was appended to the log at an index."""
        digest = body.ref.digest
        self._held[digest] = body.ref
        self._prices[digest] = batch_us(body)
        if body.flaw:
            self.flaws[digest] = body.flaw
        if body.ref.control:
            self.store_command(body)
        self._index[digest] = index
        self.arrived.append(body.ref)
        # Only requested bodies count: they show that peers are answering, so that `ask_again` need not repeat every
        # request.
        if digest in self._wanted:
            self._arrived = True
            if self._wanted[digest].asked > 1:
                self._requested_again.add(digest)
            self._stop_fetching(digest)

    def store_command(self, body: BatchBody) -> None:
        """Keep the reconfiguration command of a control batch for as long as its body is here."""
        command = decode_control(body.blob)
        if command is not None:
            self.commands[body.ref.digest] = command

    def recovered(self, ref: BatchRef, index: int) -> None:
        """Add a body that was found in the log at the start."""
        self._held[ref.digest] = ref
        # A body that was stored twice counts at its later index: `_index` stays sorted, so its first entry is the
        # lowest.
        self._index.pop(ref.digest, None)
        self._index[ref.digest] = index

    def want(
        self, refs: tuple[BatchRef, ...], sources: tuple[ReplicaIndex, ...], proposer: ReplicaIndex | None = None
    ) -> list[Send]:
        """Fetch bodies from these sources, unless they are here or being fetched for the same reason already."""
        # Without a named source, all peers are asked in turn.
        candidates = [source for source in sources if source != self._own] or self._peers
        first = candidates[0] if candidates else None
        missing: list[BatchRef] = []
        for ref in refs:
            if self.is_known(ref.digest):
                continue
            wanted = self._wanted.get(ref.digest)
            # A faulty member may have offered or proposed it before, and withhold it: that must delay no other leader.
            is_due = wanted is None or wanted.offered_by is not None or proposer not in (None, wanted.named_by)
            if wanted is None:
                wanted = self._wanted[ref.digest] = _Fetch(ref, None)
            # A proposal or a commit now names a body that was only offered. It leaves the quota of the member that
            # offered it, and is requested up to `MAX_BODY_REQUESTS` times.
            elif wanted.offered_by is not None:
                self._offered[wanted.offered_by] -= 1
                wanted.offered_by = None
            if is_due or wanted.named_by is None:
                wanted.named_by = first if proposer is None else proposer
            wanted.sources.extend(source for source in candidates if source not in wanted.sources)
            if is_due:
                wanted.next = 0 if first is None else wanted.sources.index(first)
                if wanted.named_by != first:
                    wanted.asked = max(1, wanted.asked)  # another one than the proposer answers: `is_requested_again`
                missing.append(ref)
        return self._request(missing)

    def want_offered(self, refs: tuple[BatchRef, ...], offered_by: ReplicaIndex) -> list[Send]:
        """Fetch bodies that a member offers, within its quota: it may not even have them."""
        missing: list[BatchRef] = []
        for ref in refs:
            wanted = self._wanted.get(ref.digest)
            if wanted is None and not self.is_known(ref.digest) and self._offered[offered_by] < MAX_OFFERED:
                self._wanted[ref.digest] = wanted = _Fetch(ref, offered_by)
                self._offered[offered_by] += 1
            # Each member that offers it is asked at once: the first one may be faulty, and withhold it.
            if wanted is not None and wanted.offered_by is not None and offered_by not in wanted.sources:
                wanted.next, wanted.asked = len(wanted.sources), min(wanted.asked, 1)
                wanted.sources.append(offered_by)
                missing.append(ref)
        return self._request(missing)

    def cancel_fetch(self, digest: bytes) -> None:
        """Stop to fetch a body that only one member has offered."""
        if self.offered_by(digest) is not None and len(self._wanted[digest].sources) == 1:
            self._stop_fetching(digest)

    def _stop_fetching(self, digest: bytes) -> None:
        """Remove a body from those to fetch."""
        wanted = self._wanted.pop(digest, None)
        if wanted is not None and wanted.offered_by is not None:
            self._offered[wanted.offered_by] -= 1

    def ask_again(self, executed: int, asked: Container[bytes] = ()) -> list[Send]:
        """Request missing bodies from their next source, and from all peers after those. Call this at every tick.

        A body that no position above `executed` needs is abandoned in the end: perhaps no peer has it. If it was
        committed up to there, it is abandoned at once, because a snapshot contains its effect, unless the engine
        has requested it (`asked`).
        """
        for wanted in list(self._wanted.values()):
            digest, decided_at = wanted.ref.digest, self._decided_at.get(wanted.ref.digest, 0)
            limit = MAX_BODY_REQUESTS if wanted.offered_by is None else _MAX_OFFER_REQUESTS
            if decided_at <= executed and (wanted.asked >= limit or (decided_at and digest not in asked)):
                self._stop_fetching(digest)
        flows, self._arrived = self._arrived and len(self._wanted) > RETRY_EACH_BELOW, False
        return self._request([one.ref for one in self._wanted.values() if not (flows and self._is_coming(one))])

    def _is_coming(self, wanted: _Fetch) -> bool:
        """Return whether to wait for a body while others arrive: a committed one, so no vote depends on it."""
        wanted.ticks += 1
        return wanted.ref.digest in self._decided_at and wanted.ticks < TICKS_WHILE_FLOWING

    def _request(self, refs: list[BatchRef]) -> list[Send]:
        by_source: dict[ReplicaIndex, list[bytes]] = {}
        for ref in refs:
            wanted = self._wanted[ref.digest]
            wanted.asked += 1
            wanted.ticks = 0
            # Each source was asked once. Continue with the remaining peers, and then with the first source again.
            # An offered body is requested from its offerers alone: a faulty one could make others pay for late answers.
            if wanted.next >= len(wanted.sources):
                peers = self._peers if wanted.offered_by is None else ()
                wanted.sources.extend(peer for peer in peers if peer not in wanted.sources)
                wanted.next %= max(1, len(wanted.sources))
            if wanted.sources:
                by_source.setdefault(wanted.sources[wanted.next], []).append(ref.digest)
                wanted.next += 1
        requests: list[Send] = []
        for source, digests in by_source.items():
            for start in range(0, len(digests), MAX_LISTED):
                requests.append(Send(source, FetchBodies(tuple(digests[start : start + MAX_LISTED]))))
        return requests

    def lacks(self, digests: tuple[bytes, ...]) -> bool:
        """Return whether one of these bodies is not here."""
        return any(digest not in self._held for digest in digests)

    def serve(self, sender: ReplicaIndex, digests: tuple[bytes, ...]) -> list[SendBody]:
        """Return the outputs that send a peer the requested bodies, each once."""
        # Without `dict.fromkeys`, one small request that repeats a digest would make this replica send the body many
        # times.
        return [SendBody(sender, self._held[digest]) for digest in dict.fromkeys(digests) if digest in self._held]

    def record_commit(self, ref: BatchRef, position: int) -> None:
        """Record where a batch was committed; if that happened more than once, the last position counts.

        Its body is kept until a durable snapshot lies above that position. An invalid batch is recorded here too, at
        the position at which it arrived: it needs no commit.
        """
        self._decided_at[ref.digest] = max(position, self._decided_at.get(ref.digest, 0))

    def retain_through(self, ref: BatchRef, position: int) -> None:
        """Keep a committed batch up to a later position: it may be committed there again."""
        if ref.digest in self._decided_at:
            self._keep_through[ref.digest] = position

    def keep_decided(self, position: int) -> None:
        """Keep all committed batches that are here up to a later position."""
        self._kept_all_through = position
        for digest in self._decided_at:
            if digest in self._held:
                self._keep_through[digest] = position

    def forget_commit(self, ref: BatchRef) -> None:
        """Forget that a batch was committed: it waits to be committed again."""
        self._decided_at.pop(ref.digest, None)
        self._keep_through.pop(ref.digest, None)

    def clamp_to_epoch_end(self, position: int) -> None:
        """Move commits behind the end of an epoch to its last position: the batches were committed before it, too."""
        for digest, decided_at in self._decided_at.items():
            if decided_at > position:
                self._decided_at[digest] = position

    def is_committed(self, digest: bytes) -> bool:
        """Return whether a batch was committed or found invalid, at a position that is not discarded yet."""
        return digest in self._decided_at

    def committed_at(self, digest: bytes) -> int | None:
        """Return where a batch was committed, or None if that is unknown or discarded."""
        return self._decided_at.get(digest)

    def discard_through(self, position: int) -> tuple[bytes, ...]:
        """Discard the batches that were committed up to a position; return their digests."""
        # The commits that a restart had to keep are passed, so `stale_bodies` may renew old bodies again.
        if position >= self._kept_all_through:
            self._kept_all_through = 0
        keep = self._keep_through
        discarded = [
            digest
            for digest, decided in self._decided_at.items()
            if decided <= position and keep.get(digest, 0) <= position
        ]
        for digest in discarded:
            self._remove(digest)
        return tuple(discarded)

    def _remove(self, digest: bytes) -> None:
        """Forget everything about a batch."""
        self._stop_fetching(digest)
        self._requested_again.discard(digest)
        for known in (self._decided_at, self._keep_through, self._held, self._index, self.commands, self.flaws):
            known.pop(digest, None)
        self._prices.pop(digest, None)

    def discard(self, refs: Iterable[BatchRef]) -> tuple[bytes, ...]:
        """Discard bodies that no epoch will order; return the digests of those that were here."""
        discarded: list[bytes] = []
        for ref in refs:
            if self.is_known(ref.digest):
                discarded.append(ref.digest)
            self._remove(ref.digest)
        return tuple(discarded)

    def indices(self) -> Iterator[tuple[bytes, int]]:
        """Yield digest and log index of each body that is here."""
        return iter(self._index.items())

    @property
    def oldest_index(self) -> int | None:
        """Return the lowest log index of a body that is here."""
        return next(iter(self._index.values()), None)

    def stale_bodies(self, needed: int) -> tuple[BatchRef, ...]:
        """Return old bodies that alone keep the log from being trimmed, at most `RENEWED_BYTES`.

        `needed` is the lowest log index that anything else needs. A body is stale if it is older than `needed` was at
        the last call: its batch has waited for long, or was committed again. None is returned while everything is kept
        after a start.
        """
        before, self._needed_before = self._needed_before, needed
        if self._kept_all_through:
            return ()
        refs = [self._held[digest] for digest in takewhile(lambda digest: self._index[digest] < before, self._index)]
        sizes = accumulate(ref.size for ref in refs)
        return tuple(ref for ref, size in zip(refs, sizes, strict=True) if size <= RENEWED_BYTES)

    def rewritten(self, digest: bytes, index: int) -> None:
        """Record that a body was appended to the log again."""
        self._index.pop(digest)  # keeps `_index` sorted
        self._index[digest] = index

    @property
    def missing(self) -> tuple[BatchRef, ...]:
        """Return the bodies that are being fetched."""
        return tuple(wanted.ref for wanted in self._wanted.values())

    @property
    def is_fetching(self) -> bool:
        """Return whether any body is being fetched."""
        return bool(self._wanted)

    @property
    def decided_count(self) -> int:
        """Return the number of batches whose position is stored."""
        return len(self._decided_at)

    @property
    def kept_longer_count(self) -> int:
        """Return the number of batches that are kept beyond the position of their commit."""
        return len(self._keep_through)

    def offered_count(self, member: ReplicaIndex) -> int:
        """Return the number of bodies that are fetched only because a member offers them."""
        return self._offered[member]

    def __len__(self) -> int:
        return len(self._held)
