"""Dissemination of batches: put requests into batches, broadcast their bodies, and fetch missing ones.

The engine orders short references to batches; this module brings the bodies to every replica (as in Narwhal,
EuroSys'22).

A body counts against the quota of the member that sent it: its origin, or the member that offered it. The origin in the
header proves nothing, so one member cannot use up the quota of another.

After a restart that is weaker. The log does not record who sent a body, so uncommitted ones count against the origin
in their header, which a Byzantine member may have forged. The victim's own broadcasts are then rejected until those
batches are committed; bodies that a proposal names are still fetched, and count against no quota. If recovered bodies
counted for no member, every restart would allow more of them.
"""

from collections.abc import Callable, Sequence
from dataclasses import dataclass
from typing import Any

from bftkit.core.batch import BatchBody, BatchRef, Flaw, make_batch
from bftkit.core.ids import ReplicaIndex
from bftkit.core.inputs import BatchesAvailable, SuspectLeader
from bftkit.core.log import CommitEntry
from bftkit.core.outputs import Broadcast, FetchBatches
from bftkit.execution.requests import OVERLOADED, Reason
from bftkit.reconfig.commands import AnyControl, encode_control
from bftkit.replica.batching.body_index import BodyIndex
from bftkit.replica.batching.mempool import Mempool
from bftkit.replica.batching.repetitions import RepetitionAllowances
from bftkit.replica.context import ReplicaContext
from bftkit.replica.engine_io import EngineHost
from bftkit.replica.inputs import PauseBatches, Submitted
from bftkit.replica.messages import FetchBodies, OfferBodies
from bftkit.replica.outputs import DeleteBodies, Refuse
from bftkit.replica.reports import (
    QuotaFullReport,
)
from bftkit.replica.sync.commit_log import CommitLog
from bftkit.replica.sync.log_budget import LogBudget
from bftkit.replica.sync.serving import SyncServer

FETCH_TIMER = "replica/fetch"
"""Requests missing bodies from the next source."""


NO_VOTE = Reason.unavailable("this replica is a learner: members take commands")
"""Reason for which a learner refuses requests."""


@dataclass(eq=False)
class Dissemination:
    """The batches of one replica: their bodies here, and how the mempool and the engine learn of them."""

    _context: ReplicaContext
    _host: EngineHost
    _commits: CommitLog
    _bodies: BodyIndex
    _mempool: Mempool
    _serving: SyncServer
    _budget: LogBudget

    def __post_init__(self) -> None:
        self.requested: dict[bytes, BatchRef] = {}
        """Bodies that the engine has requested and not received. It learns of their arrival even if they are decided by
        then."""
        self._is_paused = False
        self._repetitions = RepetitionAllowances()

    def handlers(self) -> dict[type[Any], Callable[[ReplicaIndex, Any], None]]:
        """Return the handler of each message about bodies, by message type."""
        return {BatchBody: self.on_body, FetchBodies: self._on_fetch_bodies, OfferBodies: self._on_offer_bodies}

    def enter_epoch(self) -> None:
        """Forget what the engine of the last epoch has requested; refuse waiting requests if this is a learner now."""
        if not self._context.settings.has_vote:
            retry_ms = self._context.settings.tuning.progress_ms
            self._context.emit(*(Refuse(token, NO_VOTE, retry_ms) for token in self._mempool.drain()))
        self._bodies.want_only_decided()
        self.requested.clear()
        self._repetitions = RepetitionAllowances()  # the indices may mean other members now

    # -- Make batches from requests -----------------------------------------------------------------

    def on_submitted(self, event: Submitted, divergence: str) -> None:
        """Add client requests to the mempool; refuse them under overload, and while the members' states differ.

        `divergence` describes that difference; it is empty otherwise.
        """
        retry_ms = self._context.settings.tuning.progress_ms
        for submission in event.submissions:
            if not self._context.settings.has_vote:
                problem: Reason | None = NO_VOTE
            elif divergence:
                problem = Reason.unavailable(divergence)
            else:
                # While execution lags, further requests would only lengthen the queue of decided batches.
                problem = OVERLOADED if self._is_overloaded() else self._mempool.admit(submission)
            if problem is not None:
                self._context.emit(Refuse(submission.token, problem, retry_ms if problem.is_temporary else 0))
        self._context.emit(*(Refuse(token, OVERLOADED, retry_ms) for token in self._mempool.evicted))
        self._mempool.evicted.clear()

    def on_pause(self, event: PauseBatches) -> None:
        """Stop to make batches, or go on. Meanwhile requests wait in the mempool, where clients take turns."""
        self._is_paused = event.is_paused

    def _is_overloaded(self) -> bool:
        """Return whether so many commits wait for execution that new requests must be refused."""
        return self._commits.waiting > self._context.settings.tuning.execution_lag

    def overload_ms(self, client: bytes, key: bytes, size: int) -> int:
        """Return after how long a client may retry a request that would be refused now; 0 if it would be accepted.

        The check is cheap, so it comes before the signature of the request is verified.
        """
        is_taken = not self._is_overloaded() and self._mempool.has_room_for(client, key, size)
        return 0 if is_taken else self._context.settings.tuning.progress_ms

    def _batch_number(self) -> int:
        """Return a number that no earlier batch of this member has.

        It contains the time, because after a crash the log may reuse an index that an earlier run had given to a lost
        batch.
        """
        # The low 20 bits distinguish the batches of one millisecond.
        return (self._context.now << 20) + (self._context.next_index & 0xFFFFF)

    def execution_lags(self) -> bool:
        """Return whether so many commands wait for execution that this member makes one batch at a time."""
        tuning, (commands, size) = self._context.settings.tuning, self._commits.unreported
        return commands > tuning.unexecuted_commands or size > tuning.unexecuted_bytes

    def room_for_batches(self) -> int:
        """Return how many own batches may be made now: up to the limit in flight, or one at a time under load.

        If many commits wait for execution, requests wait in the mempool instead, where clients take turns. Behind a
        long queue of committed batches, all clients would wait as long as the busiest one. One batch at a time is
        still made, when the last one is executed: Byzantine members ignore this limit, and must not keep the others
        from making batches at all.
        """
        mempool = self._mempool
        if self._is_paused or not mempool.fits_in_flight(self._budget.room_in_flight()):
            return 0
        if not self.execution_lags():
            return self._context.settings.tuning.max_batches_in_flight
        decided_at = self._bodies.committed_at(mempool.newest)
        # `committed_at` returns None if this member has made no batch yet, or if a snapshot covers the last one.
        return int(not mempool.in_flight and (decided_at is None or decided_at <= self._commits.executed))

    def close_batches(self) -> None:
        """Make batches from waiting requests, store them, and broadcast them."""
        most = self.room_for_batches()
        if not most:
            return
        for body in self._mempool.close_batches(self._batch_number(), most, self._budget.room_in_flight()):
            self._store(body, self._context.settings.own)
            # A body promises nothing, so peers may receive it before it is durable here (decision 0007).
            self._context.emit(Broadcast(body, early=True))

    # -- Receive bodies -----------------------------------------------------------------------------

    def on_body(self, sender: ReplicaIndex, body: BatchBody) -> None:
        """Accept a body that was requested, or that its origin sends within its quota."""
        ref = body.ref
        if self._bodies.is_known(ref.digest):
            return
        wanted = self._bodies.is_wanted(ref.digest)
        if ref.origin >= len(self._context.settings.membership) and not (
            wanted and self._bodies.is_committed(ref.digest)
        ):
            return  # its origin was removed: only a committed batch is still of use, to execute it again
        offered_by = self._bodies.offered_by(ref.digest, sender)
        if wanted and offered_by is None:
            # A proposal or a commit names this body, and the engine's window limits how many there are: no quota
            # applies.
            self._store(body, None)
            return
        # The quota is checked again: other batches of the same member may have arrived since it offered this one.
        for member in (offered_by, sender if sender == ref.origin else None):
            if member is not None and self._mempool.has_room(member, ref.size):
                self._mempool.note_verdict(member, rejected=False)
                self._store(body, member)
                return
        self._bodies.cancel_fetch(ref.digest)
        if sender == ref.origin and self._mempool.note_verdict(sender, rejected=True):
            # No proof of misbehaviour: if this replica lags, it still counts batches that the others have committed.
            self._context.emit(QuotaFullReport("a batch beyond its origin's quota", sender))

    def _store(self, body: BatchBody, charged: ReplicaIndex | None) -> None:
        """Append a body to the log; until it is committed, it counts against the quota of member `charged`.

        The engine may use the body at once: the record is a barrier, so that no message of the engine overtakes it.
        """
        self._bodies.store(body, self._context.next_index)
        self._context.append_body(body.ref, (body.header, body.blob))
        if body.flaw and not self._bodies.is_committed(body.ref.digest):
            # It has no effect, like a batch that was executed before. So it is kept as long as one of those, in case
            # the proposal that names it is committed, but it is neither proposed nor offered.
            self._bodies.record_commit(body.ref, self._commits.position)
            self._bodies.retain_through(body.ref, self._commits.position + self._context.settings.window)
        if not self._bodies.is_committed(body.ref.digest):
            self._mempool.add(body.ref, charged)

    def order(self, command: AnyControl) -> bytes:
        """Broadcast a command in a batch of its own, which the engine orders like any other; return its digest."""
        settings, data = self._context.settings, [encode_control(command)]
        body = make_batch(settings.epoch, settings.own, data, 1, control=True, number=self._batch_number())
        self._store(body, settings.own)
        self._context.emit(Broadcast(body, early=True))
        return body.ref.digest

    def rewrite_old_bodies(self, needed: int) -> int:
        """Append old bodies to the log again if only they keep it from being trimmed; return the first needed index.

        Everything else is needed from index `needed` on. Without this, a client or member that has an old batch ordered
        again from time to time could make the log grow without bound.
        """
        payloads = self._bodies
        for ref in payloads.stale_bodies(needed):
            # The new record is a barrier, so the `Trim` that deletes the old copy cannot become effective before it.
            payloads.rewritten(ref.digest, self._context.next_index)
            self._context.append_body(ref)
        oldest = payloads.oldest_index
        return needed if oldest is None else min(needed, oldest)

    def use_bodies(self) -> None:
        """Inform the engine of arrived bodies, which it may now vote for or propose."""
        bodies, needed = self._bodies, list[BatchRef]()
        for ref in bodies.arrived:
            if not bodies.holds(ref):
                continue  # it was discarded in the same step in which it arrived
            # The engine needs a body that was committed in the meantime only if it requested that body.
            if self.requested.pop(ref.digest, None) is not None or not bodies.is_committed(ref.digest):
                needed.append(ref)
        bodies.arrived.clear()
        self._make_available(needed)

    def _make_available(self, refs: Sequence[BatchRef]) -> None:
        """Tell the engine which bodies have arrived, new batches apart from committed ones."""
        new: list[BatchRef] = []
        decided: list[BatchRef] = []
        for ref in refs:
            (decided if self._bodies.is_committed(ref.digest) else new).append(ref)
        if new:
            self._host.queue(BatchesAvailable(self._context.now, tuple(new)))
        if decided:
            self._host.queue(BatchesAvailable(self._context.now, tuple(decided), decided=True))

    # -- Fetch and serve bodies ---------------------------------------------------------------------

    def want(self, request: FetchBatches) -> None:
        """Fetch bodies for the engine; those that are here are made available to it at once."""
        here = tuple(ref for ref in request.refs if self._bodies.holds(ref))
        for ref in request.refs:
            # Even if it was committed long ago, keep it while the engine's window may contain a proposal that names it.
            self._bodies.retain_through(ref, self._commits.position + self._context.settings.window)
            if not self._bodies.holds(ref):
                self.requested[ref.digest] = ref
        self._make_available(here if request.proposer is None else self._paid_by(request.proposer, here))
        self.fetch(request.refs, request.sources, request.proposer)

    def _paid_by(self, proposer: ReplicaIndex, refs: tuple[BatchRef, ...]) -> tuple[BatchRef, ...]:
        """Return the batches but for decided ones that their proposer cannot pay for; the engine suspects it then."""
        settings, now = self._context.settings, self._context.now
        if proposer == settings.own:
            return refs
        paid = tuple(
            ref
            for ref in refs
            if not self._bodies.is_committed(ref.digest)
            or self._repetitions.take(proposer, self._bodies.price_us(ref.digest), now)
        )
        if len(paid) < len(refs) and settings.spec.suspects_leaders:
            self._host.queue(SuspectLeader(now, proposer))
        return paid

    def fetch(
        self, refs: tuple[BatchRef, ...], sources: tuple[ReplicaIndex, ...], proposer: ReplicaIndex | None = None
    ) -> None:
        """Request missing bodies from these sources, or from any peer if there are none."""
        self._context.emit(*self._bodies.want(refs, sources, proposer))
        self._arm_fetch()

    def _arm_fetch(self) -> None:
        """Set `FETCH_TIMER` while bodies are missing."""
        if self._bodies.missing:
            self._context.arm(FETCH_TIMER, self._context.settings.tuning.fetch_retry_ms)

    def on_fetch_timeout(self) -> None:
        """Request bodies that are still missing from the next source."""
        self._context.emit(*self._bodies.ask_again(self._commits.executed, self.requested))
        self.forget_abandoned_fetches()
        self._arm_fetch()

    def forget_abandoned_fetches(self) -> None:
        """Drop requests of the engine whose fetch was abandoned: no peer has the body, and the view has changed."""
        asked = self.requested
        for digest in [
            digest for digest in asked if not self._bodies.is_wanted(digest) and not self._bodies.is_known(digest)
        ]:
            del asked[digest]

    def _on_fetch_bodies(self, sender: ReplicaIndex, message: FetchBodies) -> None:
        """Send a peer the bodies that it requests, and offer a snapshot if some are discarded here."""
        self._context.emit(*self._bodies.serve(sender, message.digests))
        if self._bodies.lacks(message.digests):
            # The missing ones may be discarded here because a snapshot contains their effect.
            self._serving.offer_state(sender)

    def _on_offer_bodies(self, sender: ReplicaIndex, message: OfferBodies) -> None:
        """Fetch the batches that a peer offers, within its quota; send it the commits of those that are committed."""
        if message.position < self._commits.base:
            # The peer needs a snapshot, which may contain these batches. It will offer the others again.
            self._serving.offer_state(sender)
            return
        decided = [ref for ref in message.refs if self._bodies.is_committed(ref.digest)]
        self._requeue(sender, self._serving.prove_decided(sender, decided))
        unknown = (
            ref
            for ref in message.refs
            if not self._bodies.is_committed(ref.digest) and not self._bodies.is_known(ref.digest)
        )
        # Check the quota before the transfer: a body beyond it would be rejected on arrival.
        room = tuple(ref for ref in unknown if self._mempool.has_room(sender, ref.size))
        if room:
            self._context.emit(*self._bodies.want_offered(room, sender))
            self._arm_fetch()

    def _requeue(self, sender: ReplicaIndex, refs: list[BatchRef]) -> None:
        """Let the engine order batches again that were committed too long ago to prove it to the peer that offers them.

        A correct peer offers such a batch only if the body reached it late, perhaps from a Byzantine member: a replica
        that takes over a state learns which of its batches that contains. Without the repetition it would blame every
        leader. No command is executed twice: sessions filter requests, and operators' commands count only in their own
        epoch.
        """
        held: list[BatchRef] = []
        for ref in refs:
            if self._bodies.flaws.get(ref.digest) is Flaw.EVIDENT:
                continue  # the member that offers it could have seen that too
            if self._bodies.holds(ref) and self._mempool.has_room(sender, ref.size) and self._pays_again(sender, ref):
                self._bodies.forget_commit(ref)
                self._mempool.add(ref, sender)
                held.append(ref)
        if held:
            self._host.queue(BatchesAvailable(self._context.now, tuple(held)))

    def _pays_again(self, offerer: ReplicaIndex, ref: BatchRef) -> bool:
        """Charge a member for a decided batch that it offers; return whether it could pay.

        The others charge the leader that proposes it. So f offerers together get less than a leader's allowance.
        """
        settings = self._context.settings
        if self._context.trusts_members(settings.epoch):
            return True
        us = settings.membership.quorum.weak * self._bodies.price_us(ref.digest)
        return self._repetitions.take(offerer, us, self._context.now)

    # -- Follow the decisions -----------------------------------------------------------------------

    def on_decided(self, entry: CommitEntry) -> None:
        """Record that batches were committed; fetch missing bodies from the signers of the proof."""
        missing: list[BatchRef] = []
        for ref in entry.refs:
            self._bodies.record_commit(ref, entry.position)
            self._mempool.committed(ref)
            if not self._bodies.is_known(ref.digest):
                missing.append(ref)
        if missing:
            self.fetch(tuple(missing), entry.proof.certificate.signers if entry.proof.certificate else ())

    def on_decided_before(self, entry: CommitEntry) -> list[BatchRef]:
        """Record that batches were committed earlier, as a peer has proven; return those that are here."""
        here: list[BatchRef] = []
        for ref in entry.refs:
            if self._bodies.is_known(ref.digest):
                here.append(ref)
            elif not self._bodies.is_wanted(ref.digest):
                # Unknown here: a Byzantine member could name an old batch to have it ignored for ever.
                continue
            self._mempool.committed(ref)
            self._bodies.record_commit(ref, entry.position)
            # The engine may have proposed it again by now, so it can be committed at a second position.
            self._bodies.retain_through(ref, self._commits.position + self._context.settings.window)
        return here

    def on_executed_before(self, refs: Sequence[BatchRef], position: int) -> None:
        """Record that the state of an installed snapshot, at a position, contains the effect of batches."""
        for ref in refs:
            self._mempool.committed(ref)
            self._bodies.record_commit(ref, position)

    def requeue(self, behind: Sequence[BatchRef]) -> None:
        """Put batches that were committed behind the end of an epoch back into the mempool, but for invalid ones."""
        for ref in behind:
            if ref.digest in self._bodies.flaws:
                continue
            self._bodies.forget_commit(ref)
            if self._bodies.is_known(ref.digest):
                self._mempool.add(ref, None)
        self._bodies.discard(ref for ref in behind if not self._bodies.is_known(ref.digest))

    def discard_stale(self, members: int) -> None:
        """Discard what the next epoch cannot order: reconfiguration commands, and batches of origins that are gone.

        Clients send the commands in those batches again. Batches that were committed earlier stay for lagging replicas.
        """
        stale = [ref for ref in self._mempool.uncommitted if ref.control or ref.origin >= members]
        decided = {ref.digest: entry.position for entry in self._commits for ref in entry.refs} if stale else {}
        for ref in stale:
            if ref.digest in decided:
                self._mempool.committed(ref)
                self._bodies.record_commit(ref, decided[ref.digest])
        gone = [ref for ref in stale if ref.digest not in decided]
        for ref in gone:
            self._mempool.committed(ref)
        digests = self._bodies.discard(gone)
        if digests:
            self._context.emit(DeleteBodies(digests))

    def trim(self, position: int) -> None:
        """Discard the bodies of batches that were committed up to a position."""
        gone = self._bodies.discard_through(position)
        if gone:
            self._context.emit(DeleteBodies(gone))
