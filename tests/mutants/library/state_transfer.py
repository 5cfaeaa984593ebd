"""Fetching a state, broken on purpose."""

from typing import Any

import msgspec

from bftkit.core.batch import make_batch
from bftkit.core.checkpoint import Checkpoint
from bftkit.core.ids import ZERO_DIGEST
from bftkit.core.log import CommitEntry, CommitProof
from bftkit.errors import MalformedMessage
from bftkit.node.runtime import SNAPSHOT_DIRECTORY
from bftkit.replication.replica.inputs import Executed
from bftkit.replication.replica.messages import FetchSnapshot, SnapshotAvailable, SnapshotChunk
from bftkit.replication.replica.outputs import Execute
from bftkit.replication.replica.recovery import recover
from bftkit.testing.checks.safety import Violation
from bftkit.testing.faults.profile import Profile
from bftkit.testing.sim.world import World
from bftkit.testing.simulation import finish
from tests.app.export import test_exact_json
from tests.mutants.library.schedules import AWAY, CHANGING
from tests.mutants.runner import DirectCheck, GroupTest, Mutant, Schedules, doing_nothing, fails, rewriting
from tests.replication.replica import test_message_validation
from tests.replication.replica.epochs import test_epochs_gone_wrong, test_unproven_log
from tests.replication.replica.sync import test_state_sources, test_state_transfer, test_withheld_chunks
from tests.replication.replica.sync.fetching import at_the_leaves, fetching, offered, state_of

FETCHING = msgspec.structs.replace(AWAY, duration_ms=500, crashes=1, down_ms=(1_500, 100), clients=6, envelopes=30)
"""One member that is away until everything heals, and needs a state then."""


def _keeping_parts(to: int, message: Any) -> list[tuple[int, Any]]:
    """Offer states that are shorter than those of others, and send no part of any."""
    match message:
        case SnapshotAvailable():
            return [(to, msgspec.structs.replace(message, head=msgspec.structs.replace(message.head, size=1)))]
        case SnapshotChunk():
            return []
    return [(to, message)]


def _look_at_a_second_chance() -> str | None:
    """A source that was abandoned is not asked again before the others have had their turn."""
    replica = fetching(2, (3, state_of(3))).replica
    first = replica.state_transfer.download
    replica.state_transfer.abandon_download()
    replica.state_transfer.check_download()
    second = replica.state_transfer.download
    others = first is not None and second is not None and second.source != first.source
    return None if others else "the same member is asked again"


def _look_at_withheld_chunks() -> str | None:
    """A member that withheld the chunks of one snapshot gets no request for those of the next."""
    host = fetching()
    host.replica.state_transfer.late[1] = 1
    for member in (2, 1, 3):
        host.hear(member, offered(host))
    asked = {to for to, _ in at_the_leaves(host).messages(FetchSnapshot)}
    return None if asked == {2, 3} else f"members {sorted(asked)} are asked"


def _look_at_a_foreign_snapshot() -> str | None:
    """A member does not start with the snapshot of another group."""
    other = World(0, CHANGING)
    violations = finish(other).violations
    if violations:
        return violations[0]
    world = World(0, "all", engine="hotstuff")
    disk = world.nodes[0].disk
    disk.make_directory(SNAPSHOT_DIRECTORY)
    for path, content in other.nodes[0].disk.contents().items():
        if path.startswith(SNAPSHOT_DIRECTORY):
            file = disk.open_append(path)
            file.write([content])
            file.sync()
    try:
        world.start()
    except Violation as refusal:
        return None if "stored data is inconsistent" in str(refusal) else str(refusal)
    return "it starts"


def _only_of_members(original: Any) -> Any:
    def on_body(self: Any, sender: Any, body: Any) -> None:
        if body.ref.origin < len(self._context.settings.membership):
            original(self, sender, body)

    return on_body


def _without_late(original: Any) -> Any:
    def init(self: Any, certificate: Any, head: Any, source: int, attempt: int, late: Any) -> None:
        original(self, certificate, head, source, attempt, type(late)())

    return init


def _forgiving(original: Any) -> Any:
    def readmit_all(self: Any) -> None:
        original(self)
        self.late.clear()

    return readmit_all


def _with_endless_patience(original: Any) -> Any:
    def tick(self: Any) -> None:
        self.retry_ticks = 1 << 60
        original(self)

    return tick


def _waiting_on(original: Any) -> Any:
    def on_executed(self: Any, event: Any) -> None:
        self.decisions.execute_ready = lambda: None
        try:
            original(self, event)
        finally:
            del self.decisions.execute_ready

    return on_executed


def _look_at_work_behind_a_leap() -> str | None:
    """A replica that skipped epochs and then executed up to there by itself continues with the commits behind it."""
    settings = World(0, Profile(), engine="raft", replicas=3).settings
    replica = recover(settings, None, (), 0)
    replica.start(0, lambda settings, statement: b"")
    replica.commits.skip_to_checkpoint(Checkpoint(4, 0, *[ZERO_DIGEST] * 3))
    # Set after the skip, which lowers it to the position before the checkpoint.
    replica.commits.executing = 4
    replica.decisions.decide(CommitEntry(5, (), CommitProof()))
    if any(isinstance(output, Execute) for output in replica.step(Executed(0, 3))):
        return "it executes what stands behind a state that is not here"
    said = [output.position for output in replica.step(Executed(0, 4)) if isinstance(output, Execute)]
    return None if said == [5] else f"position 5 waits, and it executes {said}"


def _check_a_batch_of_a_removed_member() -> str | None:
    """A committed batch of a removed member is taken from a peer."""
    settings = World(0, Profile(), engine="raft", replicas=3).settings
    replica = recover(settings, None, (), 0)
    replica.start(0, lambda settings, statement: b"")
    body = make_batch(0, 3, [b"x"], 1)
    replica.decisions.decide(CommitEntry(1, (body.ref,), CommitProof()))
    replica.dissemination.on_body(1, body)
    return None if replica.bodies.holds(body.ref) else "the batch is refused"


def _validate_an_offer_without_transitions() -> None:
    try:
        test_message_validation.test_an_offer_for_a_replica_that_has_lost_its_epochs_is_no_lie()
    except MalformedMessage as error:
        raise AssertionError(f"a correct member is accused: {error}") from error


MUTANTS = (
    Mutant(
        "bodies: those of who has left are refused",
        "A batch that must be executed once more is not taken from others when its maker has left the group.",
        "bftkit.replication.replica.batching.dissemination:Dissemination.on_body",
        _only_of_members,
        (Schedules("pbft", 5, "changes", 1_000_163, 1), DirectCheck(_check_a_batch_of_a_removed_member)),
    ),
    Mutant(
        "executor: what comes after a leap is forgotten",
        "A replica that skips to a later epoch, and then executes up to there by itself, executes nothing in it.",
        "bftkit.replication.replica.replica:Replica._on_executed",
        _waiting_on,
        (DirectCheck(_look_at_work_behind_a_leap),),
    ),
    Mutant(
        "states: chunks are taken as they come",
        "Chunks are not verified, so one chunk of a Byzantine member spoils the whole snapshot.",
        "bftkit.replication.replica.sync.node_requests:NodeRequests.add",
        rewriting("return False", "pass"),
        fails(test_state_sources.test_a_source_that_sends_a_wrong_chunk_is_abandoned_at_once, b"x"),
    ),
    Mutant(
        "states: a download is never given up",
        "A replica waits for the source of its download without a limit, even if others have offers.",
        "bftkit.replication.replica.sync.state_transfer:StateTransfer._should_continue",
        lambda original: lambda self, download: True,
        (Schedules(profile=FETCHING, behaviour="keeping parts", speak=_keeping_parts),),
    ),
    Mutant(
        "states: each chunk is requested once",
        "One member that withholds a chunk keeps a replica from getting a snapshot that correct members have too.",
        "bftkit.replication.replica.sync.snapshot_download:Download.tick",
        _with_endless_patience,
        (Schedules(profile=msgspec.structs.replace(FETCHING, envelopes=14), behaviour="withholding states"),),
    ),
    Mutant(
        "states: failures are forgotten",
        "A member whose download was given up is asked again before others have had their turn.",
        "bftkit.replication.replica.sync.state_transfer:StateTransfer._record_failure",
        doing_nothing,
        (DirectCheck(_look_at_a_second_chance),),
    ),
    Mutant(
        "states: chunks that were withheld are forgotten",
        "A member that withheld chunks is asked for those of the next snapshot, though others have it.",
        "bftkit.replication.replica.sync.snapshot_download:Download.__init__",
        _without_late,
        (DirectCheck(_look_at_withheld_chunks),),
    ),
    Mutant(
        "states: readmitted members lose their record",
        "A member that withheld chunks is asked for those of the next snapshot, once all members were excluded.",
        "bftkit.replication.replica.sync.snapshot_download:Download.readmit_all",
        _forgiving,
        fails(
            test_withheld_chunks.test_to_withhold_once_outweighs_any_earlier_lateness_of_correct_members,
            [1, 2, 3],
            [2],
            0,
        ),
    ),
    Mutant(
        "states: a late source holds a download until the next tick",
        "A replica waits for a snapshot that only a late member has, although f + 1 members offer a newer one.",
        "bftkit.replication.replica.sync.state_transfer:StateTransfer._on_snapshot_gone",
        rewriting("download.sources <= download.excluded", "False"),
        (
            GroupTest(
                test_withheld_chunks.test_a_replica_gets_a_snapshot_although_a_member_sends_only_one_chunk_of_each
            ),
        ),
    ),
    Mutant(
        "states: waiting batches in them wait on",
        "A replica that installs a snapshot keeps batches whose numbers are used in it, and waits for their decision.",
        "bftkit.replication.replica.batching.tracks:Tracks.on_snapshot_installed",
        rewriting("if self._commits.used.is_used(*slot)", "if False"),
        (Schedules(profile=FETCHING),),
    ),
    Mutant(
        "states: former members are believed",
        "A checkpoint of an earlier epoch needs the word of f + 1 present members (decision 0151).",
        "bftkit.replication.replica.sync.state_transfer:StateTransfer._is_certified",
        lambda original: lambda self, offer: True,
        fails(
            test_epochs_gone_wrong.test_a_checkpoint_of_an_earlier_epoch_needs_the_word_of_an_honest_present_member,
            1,
            2,
        ),
    ),
    Mutant(
        "states: no certificate of an earlier epoch is believed",
        "One intact snapshot of an earlier epoch is enough, if f + 1 present members have signed it (decision 0151).",
        "bftkit.replication.replica.sync.state_transfer:StateTransfer._is_certified",
        lambda original: lambda self, offer: offer.epoch == self._context.settings.epoch,
        fails(
            test_epochs_gone_wrong.test_a_checkpoint_of_an_earlier_epoch_needs_the_word_of_an_honest_present_member,
            2,
            1,
        ),
    ),
    Mutant(
        "states: the certificate of an earlier epoch is not verified",
        "A replica would count forged signatures, save them and pass them on.",
        "bftkit.replication.replica.message_validation:_validate_snapshot_offer",
        lambda original: (
            lambda settings, verify, message: (
                message if message.epoch < settings.epoch else original(settings, verify, message)
            )
        ),
        fails(
            test_message_validation.test_the_certificate_of_an_earlier_epoch_is_verified,
            test_message_validation.FORGERIES["those of another epoch"],
        ),
    ),
    Mutant(
        "states: the transitions in an offer of an earlier epoch are not verified",
        "One member could lead a replica without a state into an invented epoch.",
        "bftkit.replication.replica.message_validation:_verify_links",
        lambda original: (
            lambda genesis, links, verify: original(genesis, links if genesis.config.epoch else (), verify)
        ),
        fails(test_message_validation.test_an_offer_of_an_earlier_epoch_brings_no_transitions),
    ),
    Mutant(
        "states: an offer without transitions is taken for a lie",
        "A correct member cannot know that its peer has lost its data, and its epochs with it.",
        "bftkit.replication.replica.message_validation:_validate_snapshot_offer",
        lambda original: (
            lambda settings, verify, message: original(
                settings,
                verify,
                message
                if message.links
                else msgspec.structs.replace(message, epoch=min(message.epoch, settings.epoch)),
            )
        ),
        fails(_validate_an_offer_without_transitions),
    ),
    Mutant(
        "states: an installation that outlasts its epoch counts in the next",
        "A crash-tolerant epoch may have certified a false state behind its end (decision 0099).",
        "bftkit.replication.replica.replica:Replica._on_snapshot_installed",
        lambda original: lambda self, event: (self.state_transfer.finish_install(event.head), original(self, event)),
        fails(test_unproven_log.test_a_false_snapshot_whose_installation_outlasts_its_epoch_halts_the_replica),
    ),
    Mutant(
        "states: a checkpoint of a discarded log is believed",
        "A snapshot of an earlier epoch must lie on the log that continues it (decision 0099).",
        "bftkit.replication.replica.sync.commit_log:CommitLog.passes_through",
        lambda original: lambda self, checkpoint: True,
        (GroupTest(test_unproven_log.test_a_checkpoint_of_a_discarded_log_is_not_installed_in_a_later_epoch, (1,)),),
    ),
    Mutant(
        "states: a snapshot is saved with later transitions",
        "A restart would skip the commits between the snapshot and the start of the present epoch.",
        "bftkit.replication.replica.sync.state_transfer:links_to",
        lambda original: lambda links, checkpoint: links,
        (GroupTest(test_epochs_gone_wrong.test_a_member_serves_a_snapshot_of_an_earlier_epoch_and_restarts_from_it),),
    ),
    Mutant(
        "start: the parts are not compared",
        "A member starts with a state, a log and an engine that do not belong together.",
        "bftkit.replication.replica.recovery_check:start_problem",
        doing_nothing,
        (DirectCheck(_look_at_a_foreign_snapshot),),
    ),
    Mutant(
        "handoff: the state at the end of trust is not kept",
        "Members keep the state from which a Byzantine fault-tolerant epoch follows on Raft (decision 0099).",
        "bftkit.replication.replica.sync.commit_log:CommitLog.keep_state_at_end",
        doing_nothing,
        (GroupTest(test_unproven_log.test_a_false_state_is_not_taken_from_the_only_member_that_can_be_reached),),
    ),
    Mutant(
        "states: a withheld snapshot ends the search",
        "While only Byzantine members may have a proven snapshot, the other members are asked for new ones.",
        "bftkit.replication.replica.sync.state_transfer:StateTransfer.check_download",
        rewriting("self._includes_honest(candidates)", "True"),
        fails(test_state_sources.test_a_withheld_snapshot_does_not_prevent_the_request_for_a_new_one),
    ),
    Mutant(
        "states: wrong chunks lengthen the timeout",
        "Two Byzantine sources cannot hold a download by sending invalid chunks.",
        "bftkit.replication.replica.sync.state_transfer:StateTransfer._may_replace",
        rewriting("self._abandoned", "self.failures"),
        fails(test_state_sources.test_wrong_chunks_do_not_prolong_the_wait_for_a_newer_snapshot),
    ),
    Mutant(
        "states: an old snapshot becomes the stable checkpoint",
        "The stable checkpoint moves only forwards, even if the replica installs a snapshot below it.",
        "bftkit.replication.replica.sync.checkpointing:Checkpointing.continue_from",
        rewriting("position >= self._checkpoints.stable.position", "True"),
        fails(test_state_transfer.test_a_snapshot_below_the_stable_checkpoint_does_not_move_it_back),
    ),
    Mutant(
        "states: a NaN keeps its bits",
        "The state does not depend on the CPU that computed a NaN.",
        "bftkit.app.typed.values:dump_floats",
        rewriting("if _NAN.match(data, at):", "if False:"),
        fails(test_exact_json.test_all_nans_are_stored_alike_because_their_bits_depend_on_the_cpu, "fff8000000000000"),
    ),
)
"""All of them."""
