"""Agreed time, broken on purpose: clock readings, their checks, and the batches for timers."""

from tests.mutants.library.battery_schedules import BatterySchedules
from tests.mutants.runner import GroupTest, Mutant, Schedules, doing_nothing, fails, rewriting
from tests.replication.replica.epochs import test_changes_at_a_time as changes
from tests.replication.replica.time import test_alarm as alarm, test_readings as readings
from tests.replication.replica.time.test_simulated_clocks import LYING, WRONG

_VALIDATION = "bftkit.replication.replica.message_validation:"
_ALARM_CHECK = "bftkit.replication.replica.time.alarm:Alarm.check"

MUTANTS = (
    Mutant(
        "time: one clock is enough with Raft",
        "One wrong clock moves the time ahead, and starts a scheduled change.",
        "bftkit.core.quorum:Quorum.clocks",
        lambda original: property(lambda quorum: quorum.weak),
        (Schedules("raft", 3, WRONG),),
    ),
    Mutant(
        "time: the highest reading counts",
        "The time of a batch is one that only a single clock has shown.",
        "bftkit.core.batch:_body",
        rewriting("min([", "max(["),
        (Schedules("raft", 3, WRONG),),
    ),
    Mutant(
        "time: readings in a batch are not checked",
        "A Byzantine origin chooses the time.",
        _VALIDATION + "_readings_problem",
        doing_nothing,
        (Schedules(profile=LYING),),
    ),
    Mutant(
        "time: one member's reading counts twice",
        "A Byzantine origin needs no other member's clock.",
        _VALIDATION + "_readings_problem",
        rewriting("sorted(set(signers))", "sorted(signers)"),
        (Schedules(profile=LYING),),
    ),
    Mutant(
        "time: signatures of readings are not verified",
        "A Byzantine origin forges the readings of other members.",
        _VALIDATION + "_readings_problem",
        rewriting("if not verify(membership.public_key(signer), statement, signature)", "if False"),
        (Schedules(profile=LYING),),
    ),
    Mutant(
        "time: an epoch ends before its time",
        "Any member can start a scheduled change at once.",
        _VALIDATION + "_control_problem",
        rewriting("body.ref.time_ms < command.change.not_before_ms", "False"),
        fails(changes.test_members_refuse_the_end_of_an_epoch_in_a_batch_before_its_time),
    ),
    Mutant(
        "time: old readings serve",
        "After a pause, a correct origin gives its commands the time from before it.",
        "bftkit.replication.replica.time.readings:ClockReadings.refresh",
        rewriting("since - FRESH_PERIODS * self.period", "0"),
        fails(readings.test_old_readings_do_not_serve_after_a_pause),
    ),
    Mutant(
        "time: a Byzantine member may pass on readings",
        "It makes a correct origin take old readings for those of a quorum.",
        "bftkit.replication.replica.time.readings:ClockReadings.on_reading",
        rewriting("() if settings.distrusts else message.others", "message.others"),
        (GroupTest(readings.test_a_byzantine_member_cannot_pass_on_old_readings),),
    ),
    Mutant(
        "time: readings expire while a batch waits",
        "On slow links an origin never has a quorum of readings.",
        "bftkit.replication.replica.time.readings:ClockReadings.refresh",
        rewriting(">= since - ", ">= self._context.now - "),
        (GroupTest(readings.test_answers_that_arrive_far_apart_do_not_stall_a_batch),),
    ),
    Mutant(
        "time: the own clock makes a timer due",
        "A member whose clock is ahead orders empty batches for weeks.",
        _ALARM_CHECK,
        rewriting("readings.reach(awaited_ms)", "True"),
        (BatterySchedules(),),
    ),
    Mutant(
        "time: any change of the timers begins the wait anew",
        "A Byzantine first member keeps the others from ordering a batch for a due timer.",
        _ALARM_CHECK,
        rewriting("max(overdue.since, now + left_ms)", "now"),
        (GroupTest(alarm.test_changing_the_timers_without_a_time_does_not_keep_the_next_member_waiting),),
    ),
    Mutant(
        "time: a late timer awaits every decision",
        "A Byzantine first member delays timers without bound by keeping a decision in flight.",
        _ALARM_CHECK,
        rewriting("now <= overdue.since + wait_ms + readings.period", "True"),
        fails(lambda: alarm.delay_by_old_readings(100, 1)),
    ),
    Mutant(
        "time: no batch for a timer",
        "A due timer does not run in an idle group.",
        "bftkit.replication.replica.batching.dissemination:Dissemination.order_empty",
        doing_nothing,
        (Schedules(profile=WRONG),),
    ),
)
