"""What a replica fetches, keeps and forgets of batches, broken on purpose."""

from typing import Any

import msgspec

from bftkit.core.batch import make_batch
from bftkit.testing.byzantine.message_kinds import proposed_batches
from bftkit.testing.byzantine.mutation import with_value
from bftkit.testing.faults.profile import Profile
from tests.mutants.library.schedules import BUSY, CHANGING
from tests.mutants.runner import Mutant, Schedules

LOSSY = Profile(duration_ms=600, loss=0.25, clients=3, envelopes=8, think_ms=10, checkpoint_interval=2)
"""Members that miss votes and bodies, and learn of decisions from their peers."""

SMALL_QUOTA = Profile(duration_ms=600, clients=6, envelopes=8, think_ms=1, origin_batches=1)
"""Correct members that have more batches in flight than their peers take unasked."""


def _keeping_invalid_ones(original: Any) -> Any:
    def store(self: Any, body: Any, charged: Any) -> None:
        was_committed = self._bodies.is_committed(body.ref.digest)
        original(self, body, charged)
        if body.flaw and not was_committed:
            self._bodies.forget_commit(body.ref)

    return store


def _requeueing_invalid_ones(original: Any) -> Any:
    def requeue(self: Any, behind: Any) -> None:
        flaws, self._bodies.flaws = self._bodies.flaws, {}
        original(self, behind)
        self._bodies.flaws = flaws

    return requeue


def _propose_a_malformed_batch_behind_a_change(to: int, message: Any) -> list[tuple[int, Any]]:
    """Add a malformed batch to a proposal that ends with a reconfiguration command, and send its body after it."""
    field, refs = proposed_batches(message)
    if not refs or not refs[-1].control:
        return [(to, message)]
    body = make_batch(0, refs[-1].origin, [b"\xc4\x01x"], 1, number=int.from_bytes(refs[-1].digest[:4]))
    return [(to, with_value(message, field, (*refs, body.ref))), (to, body)]


def _queueing_committed_ones(original: Any) -> Any:
    def store(self: Any, body: Any, charged: Any) -> None:
        original(self, body, charged)
        if not body.flaw:
            self._mempool.add(body.ref, charged)

    return store


def _without_fetching(original: Any) -> Any:
    def on_decided(self: Any, entry: Any) -> None:
        self.fetch = lambda refs, sources: None
        original(self, entry)
        del self.fetch

    return on_decided


def _always_within_the_quota(original: Any) -> Any:
    def on_body(self: Any, sender: int, body: Any) -> None:
        ref = body.ref
        is_named = self._bodies.is_wanted(ref.digest) and self._bodies.offered_by(ref.digest) is None
        if not is_named or self._mempool.has_room(ref.origin, ref.size):
            original(self, sender, body)

    return on_body


def _never_refunding(original: Any) -> Any:
    return lambda self, member, batches, size: original(self, member, max(0, batches), max(0, size))


MUTANTS = (
    Mutant(
        "bodies: invalid ones are kept for ever",
        "A Byzantine leader fills memory and log of the others with invalid batches of proposals that fail.",
        "bftkit.replica.batching.dissemination:Dissemination._store",
        _keeping_invalid_ones,
        (
            Schedules(
                profile=msgspec.structs.replace(BUSY, clients=6, envelopes=12, think_ms=2),
                behaviour="proposing invented batches",
            ),
        ),
    ),
    Mutant(
        "bodies: invalid ones are carried into the next epoch",
        "Correct members offer an invalid batch that lay behind the end of an epoch, and blame leaders that refuse it.",
        "bftkit.replica.batching.dissemination:Dissemination.requeue",
        _requeueing_invalid_ones,
        (
            Schedules(
                profile=msgspec.structs.replace(CHANGING, clients=2, envelopes=4),
                behaviour="padding changes",
                speak=_propose_a_malformed_batch_behind_a_change,
            ),
        ),
    ),
    Mutant(
        "bodies: one that arrives after its commit waits for another",
        "A batch whose body comes late stays in the mempool for ever, and is ordered again in the next epoch.",
        "bftkit.replica.batching.dissemination:Dissemination._store",
        _queueing_committed_ones,
        (Schedules(profile=msgspec.structs.replace(LOSSY, lost_bulk=4)),),
    ),
    Mutant(
        "bodies: those of a commit are not fetched",
        "A replica that learns of a commit without having voted for it lacks the batch, and executes nothing more.",
        "bftkit.replica.batching.dissemination:Dissemination.on_decided",
        _without_fetching,
        (Schedules(profile=LOSSY),),
    ),
    Mutant(
        "bodies: the quota applies to those that a proposal names",
        "Replicas whose quota is full of later batches refuse the one that they must vote for, and the group stops.",
        "bftkit.replica.batching.dissemination:Dissemination.on_body",
        _always_within_the_quota,
        (Schedules("raft", 3, SMALL_QUOTA),),
    ),
    Mutant(
        "bodies: a commit does not free the quota",
        "Each member uses up its quota for good; from then on its batches are refused until a proposal names them.",
        "bftkit.replica.batching.mempool:Mempool._charge",
        _never_refunding,
        (Schedules(profile=SMALL_QUOTA),),
    ),
)
"""All of them."""
