"""Mutants: the detection of disks that were emptied, or restored from a backup."""

from typing import Any

from msgspec.structs import replace

from bftkit.testing.faults.profile import Profile
from tests.admin.lost_volume import bind_a_second_volume, start_on_an_empty_volume
from tests.mutants.library.schedules import POWER_CUTS
from tests.mutants.runner import DirectCheck, Mutant, Schedules, fails, rewriting
from tests.replication.replica.rollback import test_across_epochs as epochs
from tests.replication.replica.rollback.new_logs import (
    answer_before_the_disk,
    second_log_replaces_the_first,
    vote_after_a_restart,
)

SET_BACK = Profile(
    duration_ms=3_000, set_backs=1, clients=4, envelopes=40, think_ms=60, checkpoint_interval=2, snapshot_positions=8
)
"""A member continues from an early backup of its disk."""
WIPED = replace(SET_BACK, set_backs=0, wipes=1)
"""A member continues with an empty disk."""
RESTARTING = replace(WIPED, crash_loops=2, crashes=6)
"""Members also restart often, with an empty disk too."""
SLOW_DISKS = Profile(duration_ms=300, power_cuts=2, down_ms=(1, 20), sync_us=(20_000, 50_000), clients=2, envelopes=8)
"""The power fails while members store each other's first marks."""


def _at_once(original: Any) -> Any:
    def begin(self: Any, *arguments: Any) -> None:
        original(self, *arguments)
        self.awaits_marks = False

    return begin


def _without_a_mark(original: Any) -> Any:
    def confirm(self: Any, name: str, mark: Any) -> None:
        self._confirmed_by[name] = None

    return confirm


def _witnessed_by_a_restart(original: Any) -> Any:
    return lambda self, index: replace(original(self, index), is_witnessed=True)


def _without_a_barrier(original: Any) -> Any:
    return lambda self, *, barrier=False: original(self)


def _in_any_log(original: Any) -> Any:
    return lambda self, later: original(self, replace(later, log=self.log))


def _with_a_new_identity(original: Any) -> Any:
    def begin(self: Any, run: bytes, next_index: int, settings: Any) -> None:
        self.log = b""
        original(self, run, next_index, settings)

    return begin


def _waiting_for_all(original: Any) -> Any:
    def missing(self: Any, settings: Any) -> Any:
        quorum = settings.membership.quorum
        return original(self, settings) + (quorum.members - quorum.quorum if self.is_witnessed else 0)

    return missing


MUTANTS = (
    Mutant(
        "marks: only checkpoints log them",
        "After its peers have restarted, a restored disk votes.",
        "bftkit.replication.replica.rollback.detector:RollbackDetector.on_timer",
        rewriting("self._context.append_incarnations()", "pass"),
        fails(epochs.check_history, []),
    ),
    Mutant(
        "marks: the first may come from an ended epoch",
        "A machine that learns late of its removal never finds witnesses for its new log.",
        "bftkit.replication.replica.rollback.detector:RollbackDetector._store_mark",
        rewriting("mark.epoch < self._context.settings.epoch", "False"),
        fails(epochs.check_history, ["leave_and_return"]),
    ),
    Mutant(
        "marks: those from before a return count",
        "A Byzantine member freezes every machine that returns to a group.",
        "bftkit.replication.replica.rollback.detector:RollbackDetector.on_peer_status",
        rewriting("self._context.joined_in", "0"),
        fails(epochs.check_history, ["leave_and_return"]),
    ),
    Mutant(
        "marks: one with a later key confirms the disk",
        "A disk that was restored from before a key rotation votes.",
        "bftkit.replication.replica.message_validation:_without_invalid_marks",
        rewriting("receiver_mark.epoch > settings.epoch", "False"),
        fails(epochs.check_history, ["rotate"]),
    ),
    Mutant(
        "marks: a restart restores those of replaced keys",
        "The member never witnesses its peer's new log.",
        "bftkit.replication.replica.context:ReplicaContext.present_since",
        rewriting("range(epoch,", "range(self.settings.epoch,"),
        fails(epochs.check_history, ["replace_disk_and_key", "catch_up", "restart_witness"]),
    ),
    Mutant(
        "marks: skipped epochs do not count",
        "A member that misses the absence of a peer never witnesses its new log.",
        "bftkit.replication.replica.context:ReplicaContext.present_since",
        rewriting("in later)", "in later[-1:])"),
        fails(epochs.check_history, ["leave_and_return"]),
    ),
    Mutant(
        "new log: a quorum of witnesses, with the replica itself",
        "Two sets of witnesses need not share a member in a crash-tolerant group of three or five.",
        "bftkit.core.quorum:Quorum.witnesses",
        lambda original: lambda self, is_member=True: self.quorum - 1,
        (Schedules(engine="raft", replicas=3, profile=WIPED),),
    ),
    Mutant(
        "new log: one witness too few",
        "A replica casts its first vote when half of the other members have stored its mark, or fewer.",
        "bftkit.core.quorum:Quorum.witnesses",
        lambda original: lambda self, is_member=True: original(self, is_member=is_member) - 1,
        (Schedules(engine="pbft", profile=WIPED),),
    ),
    Mutant(
        "new log: a member without a mark counts as a witness",
        "A replica casts its first vote when enough members know no earlier log, before they have stored the new one.",
        "bftkit.replication.replica.rollback.tracker:IncarnationTracker.confirm",
        _without_a_mark,
        (DirectCheck(vote_after_a_restart),),
    ),
    Mutant(
        "new log: a restart replaces the witnesses",
        "A replica that restarts before its first vote waits for a quorum only.",
        "bftkit.replication.replica.rollback.tracker:IncarnationTracker.record",
        _witnessed_by_a_restart,
        (Schedules(engine="raft", replicas=3, profile=RESTARTING), DirectCheck(vote_after_a_restart)),
    ),
    Mutant(
        "new log: a witness answers before its disk",
        "A member returns the first mark of a peer while a crash could still lose it.",
        "bftkit.replication.replica.context:ReplicaContext.append_incarnations",
        _without_a_barrier,
        (Schedules(engine="raft", replicas=3, profile=SLOW_DISKS), DirectCheck(answer_before_the_disk)),
    ),
    Mutant(
        "new log: a longer log replaces the first",
        "A member accepts the mark of a peer's second log if its numbers are higher.",
        "bftkit.replication.replica.rollback.incarnation:ProgressMark.precedes",
        _in_any_log,
        (DirectCheck(second_log_replaces_the_first),),
    ),
    Mutant(
        "rollback: lost votes are not noticed",
        "A replica whose disk was restored from a backup goes on, even if peers return newer marks.",
        "bftkit.replication.replica.rollback.tracker:IncarnationTracker.covers",
        lambda original: lambda self, mark: True,
        (Schedules(engine="raft", profile=SET_BACK),),
    ),
    Mutant(
        "rollback: a replica does not wait for its marks",
        "A replica votes after a restart before its peers could return its marks.",
        "bftkit.replication.replica.rollback.tracker:IncarnationTracker.begin",
        _at_once,
        (Schedules(engine="raft", profile=SET_BACK),),
    ),
    Mutant(
        "rollback: a restarted replica waits for the marks of all members",
        "While one member is gone, no restarted replica votes again, so the next restart stops the group.",
        "bftkit.replication.replica.rollback.tracker:IncarnationTracker.missing",
        _waiting_for_all,
        (Schedules("raft", 3, replace(POWER_CUTS, wipes=1, duration_ms=1_500)),),
    ),
    Mutant(
        "new log: every run gives the log another identity",
        "After an ordinary restart a replica takes its intact disk for an emptied one, and never votes again.",
        "bftkit.replication.replica.rollback.tracker:IncarnationTracker.begin",
        _with_a_new_identity,
        (Schedules("raft", 3, POWER_CUTS),),
    ),
    Mutant(
        "new log: a member that has run starts on an empty volume",
        "Members that lose their volumes together witness each other's new logs, and vote again.",
        "bftkit.node.safety.first_start:FirstStart.is_allowed",
        rewriting("not self._has_run and ", ""),
        (DirectCheck(start_on_an_empty_volume),),
    ),
    Mutant(
        "new log: all volumes of a pod have one identity",
        "Kubernetes takes an empty volume for a member's first one, and the member begins a second log.",
        "bftkit.admin.deploy.bind_volume:bind_volume",
        rewriting("secrets.token_hex(16)", "'0'"),
        (DirectCheck(bind_a_second_volume),),
    ),
)
"""All of them."""
