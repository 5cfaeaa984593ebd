"""The identity of a batch, and the rule that each number takes effect once, broken on purpose (decision 0068)."""

from typing import Any

from msgspec.structs import replace

from bftkit.core.batch import BatchHeader, batch_statement
from tests.mutants.library.schedules import CHANGING, CRASHES
from tests.mutants.library.tracks import FLOODING
from tests.mutants.runner import DirectCheck, GroupTest, Mutant, Schedules, answering, doing_nothing, fails, rewriting
from tests.replication.member import test_ingress
from tests.replication.replica.batching import test_dissemination, test_tracks, test_used_numbers
from tests.replication.replica.batching.engine_view import settled


def _without_numbers(original: Any) -> Any:
    return property(lambda checkpoint: original.fget(replace(checkpoint, tracks=b"")))


def _look_at_a_request_that_becomes_void() -> str | None:
    """The engine gets a requested batch as soon as another version is decided, before that one is executed."""
    host, loser = test_tracks.fresh(), test_tracks.batch(1, "second")
    test_tracks.propose(host, loser)
    host.commit(test_tracks.batch(1))
    return None if settled(host) == [loser.ref] else "it still waits for the body"


def _look_at_what_is_signed() -> str | None:
    """The signature of a batch covers its epoch, its number and its requests."""
    header = BatchHeader(0, 1, 1, number=1)
    statements = (
        batch_statement(b"epoch", header, b"requests"),
        batch_statement(b"another epoch", header, b"requests"),
        batch_statement(b"epoch", replace(header, number=2), b"requests"),
        batch_statement(b"epoch", header, b"other requests"),
    )
    return None if len(set(statements)) == len(statements) else "one signature is valid for two batches"


MUTANTS = (
    Mutant(
        "numbers: a void reference takes effect",
        "Only the first decided reference with a number gets a height.",
        "bftkit.replication.replica.sync.commit_log:CommitLog.add",
        rewriting(
            "tuple(filter(self.used.use, entry.refs))", "tuple(ref for ref in entry.refs if self.used.use(ref) or True)"
        ),
        (GroupTest(test_used_numbers.test_a_replica_that_fetches_a_snapshot_executes_no_number_again),),
    ),
    Mutant(
        "numbers: one behind a gap takes effect again",
        "A number is used once, also while a lower one is unused.",
        "bftkit.replication.replica.batching.used_numbers:UsedNumbers.use",
        rewriting(" or (origin, ref.number) in above:", ":"),
        fails(test_used_numbers.test_a_log_with_void_references_has_the_heights_roots_and_paths_of_one_without_them),
    ),
    Mutant(
        "numbers: a closed gap is not passed",
        "When a gap closes, the window moves past all used numbers behind it.",
        "bftkit.replication.replica.batching.used_numbers:UsedNumbers.use",
        rewriting("while (origin, low + 1)", "if (origin, low + 1)"),
        fails(test_used_numbers.test_a_track_without_gaps_takes_no_more_room_as_it_grows),
    ),
    Mutant(
        "numbers: checkpoints hold none",
        "A replica that continues from a snapshot finds the same references void as the others.",
        "bftkit.replication.replica.batching.used_numbers:UsedNumbers.encode",
        answering(b""),
        (Schedules(profile=CRASHES),),
    ),
    Mutant(
        "numbers: checkpoints lack those behind a gap",
        "A checkpoint holds the used numbers above an unused one too.",
        "bftkit.replication.replica.batching.used_numbers:UsedNumbers.encode",
        rewriting("sorted(self._above)", "[]"),
        (GroupTest(test_used_numbers.test_a_replica_that_fetches_a_snapshot_executes_no_number_again),),
    ),
    Mutant(
        "numbers: the bytes depend on what was looked up",
        "Replicas with the same log sign the same checkpoint.",
        "bftkit.replication.replica.batching.used_numbers:UsedNumbers.encode",
        rewriting(" if track[1]", ""),
        (Schedules(profile=CRASHES),),
    ),
    Mutant(
        "numbers: they are not signed",
        "The certificate of a checkpoint covers its used numbers.",
        "bftkit.core.checkpoint:Checkpoint.content",
        _without_numbers,
        fails(test_used_numbers.test_the_signatures_of_a_checkpoint_cover_the_used_numbers),
    ),
    Mutant(
        "numbers: those of an installed snapshot are ignored",
        "A replica takes the used numbers from the checkpoint that it skips to.",
        "bftkit.replication.replica.sync.commit_log:CommitLog.skip_to_checkpoint",
        rewriting("UsedNumbers(checkpoint.tracks)", "UsedNumbers()"),
        (GroupTest(test_used_numbers.test_a_replica_that_fetches_a_snapshot_executes_no_number_again),),
    ),
    Mutant(
        "numbers: a restart forgets those of the snapshot",
        "A restarted replica takes the used numbers from the checkpoint of its snapshot.",
        "bftkit.replication.replica.sync.commit_log:CommitLog.__init__",
        rewriting("UsedNumbers(base.tracks)", "UsedNumbers()"),
        (Schedules(profile=CRASHES),),
    ),
    Mutant(
        "numbers: they outlive their epoch",
        "All tracks begin at 1 in each epoch.",
        "bftkit.replication.replica.sync.commit_log:CommitLog.enter_epoch",
        doing_nothing,
        (
            GroupTest(
                test_dissemination.test_batches_end_with_their_epoch_and_their_origin_batches_the_requests_again,
                (True,),
            ),
        ),
    ),
    Mutant(
        "numbers: a restart carries them into the next epoch",
        "Recovery lets the tracks begin again at each transition in the log.",
        "bftkit.replication.replica.recovery:_History._enter",
        rewriting("self.commits.enter_epoch()", "pass"),
        (
            GroupTest(
                test_dissemination.test_batches_end_with_their_epoch_and_their_origin_batches_the_requests_again,
                (True,),
            ),
        ),
    ),
    Mutant(
        "numbers: a restart revives batches of an earlier epoch",
        "Undecided batches end with their epoch, also those in the log.",
        "bftkit.replication.replica.recovery:_History.undecided",
        rewriting("ref.epoch == settings.epoch and ", ""),
        (
            GroupTest(
                test_dissemination.test_batches_end_with_their_epoch_and_their_origin_batches_the_requests_again,
                (False,),
            ),
        ),
    ),
    Mutant(
        "numbers: a batch of another epoch is taken",
        "A batch of an earlier epoch is not stored, although its number is free again.",
        "bftkit.replication.replica.batching.tracks:Tracks.takes",
        rewriting("epoch == self._context.settings.epoch and ", ""),
        fails(test_tracks.test_no_batch_is_stored_with_a_used_number_or_of_another_epoch),
    ),
    Mutant(
        "numbers: a batch of another epoch gets votes",
        "The engine never gets a batch of an earlier epoch, even if its body is still here.",
        "bftkit.replication.replica.batching.dissemination:Dissemination.want",
        rewriting("ref.epoch == settings.epoch and ", ""),
        (GroupTest(test_dissemination.test_a_reference_of_an_earlier_epoch_gets_no_vote_although_its_body_is_here),),
    ),
    Mutant(
        "numbers: undecided batches outlive their epoch",
        "A replica discards its undecided batches when the next epoch begins.",
        "bftkit.replication.replica.batching.body_index:BodyIndex.enter_epoch",
        rewriting("if digest not in self._decided_at", "if False"),
        (Schedules(profile=CHANGING),),
    ),
    Mutant(
        "numbers: a real digest with a used number is void",
        "A leader cannot make engines forget a batch by naming its digest with a used number.",
        "bftkit.core.batch:matches_digest",
        answering(True),
        fails(test_tracks.test_a_leader_cannot_make_the_engine_forget_a_batch_by_naming_it_with_a_used_number),
    ),
    Mutant(
        "numbers: a void reference gets no vote",
        "The engine may vote for a void reference without its body.",
        "bftkit.core.batch:matches_digest",
        answering(False),
        fails(test_tracks.test_a_void_reference_gets_its_vote_without_a_body),
    ),
    Mutant(
        "numbers: a request that has become void waits on",
        "The engine's requests are looked at after each decision: their bodies may be deleted everywhere.",
        "bftkit.replication.replica.batching.dissemination:Dissemination.on_decided",
        rewriting("self.requested or ", ""),
        (DirectCheck(_look_at_a_request_that_becomes_void),),
    ),
    Mutant(
        "numbers: the losing version stays pending",
        "The engine stops proposing and watching a version whose number another one has used.",
        "bftkit.replication.replica.batching.dissemination:Dissemination.on_decided",
        rewriting("self._settle(void)", "pass"),
        fails(test_tracks.test_a_further_version_is_for_votes_alone_and_the_decided_one_voids_the_others),
    ),
    Mutant(
        "numbers: the losing version is kept",
        "A replica deletes the other versions of a used number.",
        "bftkit.replication.replica.batching.dissemination:Dissemination._discard",
        rewriting("self._delete(self._bodies.discard([ref.digest for ref in refs]))", "pass"),
        (FLOODING,),
    ),
    Mutant(
        "numbers: void batches are forwarded",
        "An engine that forwards a void batch is told to stop watching it.",
        "bftkit.replication.replica.batching.dissemination:Dissemination.offer",
        rewriting("self._settle([ref for ref in output.refs if ref in used])", "pass"),
        fails(test_dissemination.test_a_void_batch_that_the_engine_forwards_is_settled_and_not_offered),
    ),
    Mutant(
        "numbers: the signature of the origin is not verified",
        "No member can make a batch in another one's name.",
        "bftkit.replication.replica.message_validation:_origin_problem",
        rewriting("if not verify(", "if False and not verify("),
        fails(
            test_ingress.test_an_invalid_message_is_rejected_and_the_next_one_accepted,
            test_ingress.REJECTED["body under another's name"],
        ),
    ),
    Mutant(
        "numbers: a batch from its origin is not verified",
        "An origin cannot have a correct leader propose what no other member takes.",
        "bftkit.replication.replica.message_validation:validate_body",
        rewriting("is_current and settings.distrusts", "is_current and settings.distrusts and sender != ref.origin"),
        fails(
            test_ingress.test_an_invalid_message_is_rejected_and_the_next_one_accepted,
            test_ingress.REJECTED["unsigned body from its origin"],
        ),
    ),
    Mutant(
        "numbers: the signature leaves the number out",
        "No member can pass on another one's batch under a new number.",
        "bftkit.core.batch:batch_statement",
        rewriting("header.number, ", ""),
        (DirectCheck(_look_at_what_is_signed),),
    ),
    Mutant(
        "numbers: the signature leaves the requests out",
        "No member can put other requests under another one's header.",
        "bftkit.core.batch:batch_statement",
        rewriting("header.number, blob_digest", "header.number"),
        (DirectCheck(_look_at_what_is_signed),),
    ),
    Mutant(
        "numbers: the signature is valid in every epoch",
        "No member can pass on another one's batch in a later epoch, or in another cluster.",
        "bftkit.core.batch:batch_statement",
        rewriting(" + domain + ", " + "),
        (DirectCheck(_look_at_what_is_signed),),
    ),
)
"""All of them."""
