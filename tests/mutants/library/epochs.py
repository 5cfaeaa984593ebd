"""Changes of epoch, broken on purpose: the log, the cut, the fence, and what members sign for the next epoch."""

from typing import Any

import msgspec

from bftkit.core.batch import BatchRef
from bftkit.core.checkpoint import EMPTY_CHECKPOINT, Checkpoint
from bftkit.core.ids import DIGEST_BYTES
from bftkit.core.inputs import Received
from bftkit.core.log import CommitEntry, CommitProof
from bftkit.core.statement import HANDOFF_KIND, Statement
from bftkit.protocol.reconfig.commands import ProposeChange
from bftkit.protocol.signing_guard import SigningGuard, StepRecord
from bftkit.replication.replica.outputs import Append, EnterEpoch
from bftkit.replication.replica.records import RecordKind
from bftkit.replication.replica.sync.commit_log import CommitLog
from bftkit.testing.faults.disk_files import CrashMode
from tests.mutants.library.schedules import CHANGING
from tests.mutants.runner import DirectCheck, GroupTest, Mutant, Schedules, doing_nothing, rewriting
from tests.replication.replica import test_recovery
from tests.replication.replica.epochs import test_learner, test_transition

CALM = Schedules(profile=CHANGING)
BEHIND = Schedules(
    profile=msgspec.structs.replace(
        CHANGING, link_us=(200, 20_000), in_order=False, loss=0.1, clients=8, envelopes=20, think_ms=1
    )
)
"""Where much is decided before what stands below it is here, so that it stands behind the end of an epoch."""
CRASHING = Schedules(
    profile=msgspec.structs.replace(
        CHANGING,
        duration_ms=2_500,
        link_us=(5_000, 40_000),
        swaps=12,
        crashes=12,
        crashes_at_output=12,
        down_ms=(1, 50),
        crash_modes=(CrashMode.KILL, CrashMode.TORN),
    )
)
"""Members that crash around the ends of epochs, and are back soon."""
AWAY = Schedules(profile=msgspec.structs.replace(CHANGING, crashes=3, down_ms=(600, 800), duration_ms=2_000))
"""Members that sleep through changes."""


def _without_fence(original: Any) -> Any:
    def admit(self: Any, statement: Any) -> str | None:
        self.epoch_closed = False
        problem: str | None = original(self, statement)
        self.epoch_closed = False
        return problem

    return admit


def _fence_in_memory(original: Any) -> Any:
    def restore(self: Any, record: Any, **options: Any) -> None:
        original(self, record, **options)
        self.epoch_closed = False

    return restore


def _look_at_the_fence_after_a_restart() -> str | None:
    """A member that has signed the end of an epoch signs nothing else in it, before and after a restart."""
    guard = SigningGuard({})
    guard.restore(StepRecord((), False, 3, 8, guard.slots_of([Statement(HANDOFF_KIND, 0, 9, b"a" * 32)])))
    if guard.admit(Statement("vote", 3, 9, b"a" * 32)) is None:
        return "it votes in an epoch whose end it had signed before a restart"
    return None


def _without_barrier(original: Any) -> Any:
    def record(self: Any, links: Any) -> None:
        for link in links:
            self.append(RecordKind.EPOCH_TRANSITION, link, barrier=False, replaces_earlier=True)
        self.transitions += tuple(links)

    return record


def _recorded_late(original: Any) -> Any:
    def finish(self: Any) -> Any:
        return sorted(
            original(self), key=lambda one: isinstance(one, Append) and one.kind == RecordKind.EPOCH_TRANSITION
        )

    return finish


def _unrecorded(original: Any) -> Any:
    def record(self: Any, links: Any) -> None:
        self.transitions += tuple(links)

    return record


def _ending_where_it_is(original: Any) -> Any:
    def end(self: Any, position: int, height: int, change: Any) -> None:
        original(self, self._commits.position, self._commits.height, change)

    return end


def _whole_position(original: Any) -> Any:
    def cut(self: Any, position: int, height: int) -> Any:
        last = next(each for each in self._waiting if each.entry.position == position)
        return original(self, position, last.height + len(last.entry.refs))

    return cut


def _forgetting_what_is_behind(original: Any) -> Any:
    def cut(self: Any, position: int, height: int) -> Any:
        original(self, position, height)
        return ()

    return cut


def _look_behind_an_end() -> str | None:
    """The log names the batches that were decided behind the end of an epoch, so that they can be discarded."""
    log = CommitLog(EMPTY_CHECKPOINT, 4)
    batches = [BatchRef(bytes([position]) * DIGEST_BYTES, 0, 1, 1, number=position) for position in range(1, 5)]
    for position, ref in enumerate(batches, 1):
        log.add(CommitEntry(position, (ref,), CommitProof()), position)
    behind = log.truncate_at_epoch_end(2, 2)
    return None if behind == tuple(batches[2:]) else f"{len(behind)} of 2 batches are named"


def _newest_first(original: Any) -> Any:
    def obey(self: Any, height: int, command: Any) -> None:
        if isinstance(command, ProposeChange) and self.state.open is not None and not self.state.open.ends_at:
            self.state = msgspec.structs.replace(self.state, open=None)
        original(self, height, command)

    return obey


def _any_epoch(original: Any) -> Any:
    def on_received(self: Any, event: Received) -> None:
        original(self, msgspec.structs.replace(event, epoch=None, counted_in=None))

    return on_received


def _without_handoffs(original: Any) -> Any:
    return lambda self, record: None if record.kind == RecordKind.EPOCH_TRANSITION else original(self, record)


def _cutting_nothing(original: Any) -> Any:
    def enter(self: Any, link: Any, index: int) -> None:
        commits, self.commits = self.commits, _Uncut(self.commits)
        original(self, link, index)
        self.commits = commits

    return enter


class _Uncut:
    """Decided positions that no epoch ends."""

    def __init__(self, commits: Any) -> None:
        self.position, self.skip_to_checkpoint = commits.position, commits.skip_to_checkpoint
        self.enter_epoch, self.keep_final_state = commits.enter_epoch, commits.keep_final_state

    def truncate_at_epoch_end(self, position: int, height: int) -> tuple[Any, ...]:
        return ()

    def ends_at(self, checkpoint: Checkpoint) -> bool:
        return checkpoint.position <= self.position


def _keeping_slots(original: Any) -> Any:
    def enter_epoch(self: Any) -> None:
        slots, min_view = self.guard._slots, self.guard.min_view
        original(self)
        self.guard._slots.update(slots)
        self.guard.min_view = min_view

    return enter_epoch


def _passing_the_start_of_an_epoch(original: Any) -> Any:
    def submit(self: Any, outputs: Any) -> list[Any]:
        ready = []
        for output in outputs:
            self._entering = 0
            ready += original(self, (output,))
        self._entering = sum(type(output) is EnterEpoch for _, output in self._waiting)
        return ready

    return submit


MUTANTS = (
    Mutant(
        "epochs: a learner with a backlog is ready",
        "A learner is promoted only when its application has caught up.",
        "bftkit.replication.replica.epochs.readiness:Readiness._has_caught_up",
        lambda original: lambda self: True,
        (GroupTest(test_learner.test_the_backlog_of_a_learner_does_not_pause_a_group_that_lacks_a_member),),
    ),
    Mutant(
        "epochs: a learner must outrun the members",
        "A load that keeps the members' applications behind does not prevent a promotion.",
        "bftkit.replication.replica.epochs.readiness:Readiness._has_caught_up",
        rewriting(" - backlog,", ","),
        (GroupTest(test_learner.test_a_learner_is_promoted_while_the_members_have_a_backlog_too, ("all are slow",)),),
    ),
    Mutant(
        "epochs: a learner believes the longest backlog",
        "A Byzantine member cannot have a learner promoted before it has caught up.",
        "bftkit.replication.replica.epochs.readiness:Readiness._has_caught_up",
        rewriting("quorum.reached_by_quorum", "min"),
        (GroupTest(test_learner.test_a_false_backlog_does_not_make_a_slow_learner_ready),),
    ),
    Mutant(
        "epochs: a learner believes the highest position",
        "A Byzantine member cannot keep a learner from being promoted.",
        "bftkit.replication.replica.epochs.readiness:Readiness._has_caught_up",
        rewriting("quorum.reached_by_correct", "max"),
        (GroupTest(test_learner.test_a_false_position_does_not_delay_a_promotion),),
    ),
    Mutant(
        "epochs: the engine goes on after the end",
        "The engine is not informed that its epoch has ended, and continues to vote.",
        "bftkit.replication.replica.engine_io:EngineHost.close_epoch",
        doing_nothing,
        (CALM,),
    ),
    Mutant(
        "epochs: no fence",
        "A member that has signed the end of an epoch signs other things in it.",
        "bftkit.protocol.signing_guard:SigningGuard.admit",
        _without_fence,
        (CALM, CRASHING),
    ),
    Mutant(
        "epochs: the fence is in memory only",
        "After a restart a member signs on in an epoch whose end it had signed.",
        "bftkit.protocol.signing_guard:SigningGuard.restore",
        _fence_in_memory,
        (DirectCheck(_look_at_the_fence_after_a_restart),),
    ),
    Mutant(
        "epochs: the new epoch is not recorded",
        "After a restart a member is in the epoch before.",
        "bftkit.replication.replica.context:ReplicaContext.append_transitions",
        _unrecorded,
        (CRASHING,),
    ),
    Mutant(
        "epochs: no barrier in front of the new epoch",
        "A member speaks in the next epoch before it is on its disk that this one is over.",
        "bftkit.replication.replica.context:ReplicaContext.append_transitions",
        _without_barrier,
        (CRASHING,),
    ),
    Mutant(
        "epochs: the new epoch is recorded behind its first votes",
        "The handoff comes into the log behind what the next engine records.",
        "bftkit.replication.replica.replica:Replica._finish",
        _recorded_late,
        (CRASHING,),
    ),
    Mutant(
        "epochs: the end is wherever a member is",
        "Members hand over the state at what they have decided last, in place of the cut.",
        "bftkit.replication.replica.epochs.epoch_end:EpochEnd._end",
        _ending_where_it_is,
        (BEHIND,),
    ),
    Mutant(
        "epochs: the whole position is kept",
        "Batches behind the end of an epoch execute when they stand at the same position.",
        "bftkit.replication.replica.sync.commit_log:CommitLog.truncate_at_epoch_end",
        _whole_position,
        (BEHIND,),
    ),
    Mutant(
        "epochs: nothing is cut off",
        "What was decided behind the end of an epoch is executed.",
        "bftkit.replication.replica.sync.commit_log:CommitLog.truncate_at_epoch_end",
        lambda original: lambda self, position, height: (),
        (CALM,),
    ),
    Mutant(
        "epochs: what was cut off stays committed",
        "Batches that were decided behind the end of an epoch are kept as if they had a height.",
        "bftkit.replication.replica.sync.commit_log:CommitLog.truncate_at_epoch_end",
        _forgetting_what_is_behind,
        (DirectCheck(_look_behind_an_end),),
    ),
    Mutant(
        "epochs: the newest change wins",
        "A change begins while another one is under way.",
        "bftkit.protocol.reconfig.commands:ChangeStateMachine._apply",
        _newest_first,
        (CALM,),
    ),
    Mutant(
        "epochs: old messages are heard",
        "What was said in an epoch that is over reaches the engine of the next one.",
        "bftkit.replication.replica.replica:Replica._on_received",
        _any_epoch,
        (CALM,),
    ),
    Mutant(
        "epochs: no state is needed",
        "A replica that skips to an epoch without its state executes from the state that it has.",
        "bftkit.replication.replica.sync.commit_log:CommitLog.lacks_state",
        lambda original: property(lambda self: False),
        (GroupTest(test_transition.test_a_member_that_skipped_epochs_and_has_no_snapshot_yet_resumes_after_a_restart),),
    ),
    Mutant(
        "epochs: lagging members are not informed",
        "A member that missed a transition is never sent it.",
        "bftkit.replication.replica.epochs.epoch_sync:EpochSync.on_other_epoch",
        doing_nothing,
        (AWAY,),
    ),
    Mutant(
        "epochs: new members find no snapshot",
        "The state at the cut is not kept for those who come without one.",
        "bftkit.replication.replica.sync.checkpointing:Checkpointing.save_stable_state",
        doing_nothing,
        (GroupTest(test_recovery.test_no_batch_waits_after_a_restart_behind_the_end_of_its_epoch),),
    ),
    Mutant(
        "epochs: everything is said once",
        "Ready votes and transition votes are sent only once.",
        "bftkit.replication.replica.epochs.transition:NextEpoch.on_timer",
        doing_nothing,
        (GroupTest(test_transition.test_lost_transition_votes_are_sent_again),),
    ),
    Mutant(
        "epochs: changes are not in the snapshot",
        "A replica that starts from a snapshot does not know the reconfiguration that was open in it.",
        "bftkit.app.execution.executor:Executor.flush",
        rewriting("self.changes.state", "msgspec.structs.replace(self.changes.state, open=None)"),
        (GroupTest(test_transition.test_a_snapshot_contains_the_open_reconfiguration),),
    ),
    Mutant(
        "recovery: handoffs are forgotten",
        "A replica that starts again takes what its log says of several epochs for that of one.",
        "bftkit.replication.replica.recovery:_History.take",
        _without_handoffs,
        (CRASHING,),
    ),
    Mutant(
        "recovery: what was cut off is back",
        "A replica that starts again knows of decisions behind the end of an epoch.",
        "bftkit.replication.replica.recovery:_History._enter",
        _cutting_nothing,
        (CRASHING, BEHIND),
    ),
    Mutant(
        "epochs: the signing guard keeps the votes of the last epoch",
        "Views begin at 0 again, so members refuse to sign the votes of the new engine and the group stalls.",
        "bftkit.replication.replica.engine_io:EngineHost.enter_epoch",
        _keeping_slots,
        (Schedules(profile=CHANGING),),
    ),
    Mutant(
        "epochs: timers and early messages overtake the start of their epoch",
        "The runtime gets outputs of an epoch that it has not entered, and the new engine loses its election timer.",
        "bftkit.replication.replica.durability_gate:DurabilityGate.submit",
        _passing_the_start_of_an_epoch,
        (Schedules("raft", 3, msgspec.structs.replace(CHANGING, sync_us=(100, 20_000))),),
    ),
)
"""All of them."""
