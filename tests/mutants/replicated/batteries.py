"""The ready classes, broken on purpose: leases, times to live, and redelivery."""

from inspect import unwrap
from typing import Any

from tests.apps.replicated.batteries import (
    test_dictionary,
    test_expiry,
    test_lock,
    test_locks,
    test_waiters,
    test_waiting,
)
from tests.apps.replicated.batteries.test_expiry import HeldLock
from tests.apps.replicated.batteries.test_waiters import JobTurns, LockTurns
from tests.mutants.replicated.battery_schedules import BatterySchedules
from tests.mutants.runner import Hunt, Mutant, fails, rewriting

_SCHEDULES = BatterySchedules()
_model = test_waiters.test_waiters_are_served_in_order_of_arrival_whichever_of_them_die_retry_or_leave
_late = test_waiters.test_a_late_waiter_takes_back_an_unclaimed_turn_only_from_a_later_arrival
_LOCK_MODEL, _JOB_MODEL = fails(lambda: _model(LockTurns, 0)), fails(lambda: _model(JobTurns, 0))


def _mutant(name: str, breaks: str, target: str, old: str, new: str, *hunts: Hunt) -> Mutant:
    def make(original: Any) -> Any:
        return rewriting(old, new)(unwrap(original))  # the source has the decorator

    return Mutant(f"batteries: {name}", breaks, f"bftkit.apps.replicated.batteries.{target}", make, hunts)


MUTANTS = (
    _mutant(
        "any holder renews by acquiring",
        "Two holders have one lock.",
        "locks:Locks.acquire",
        "lease.holder == holder",
        "True",
        _SCHEDULES,
    ),
    _mutant(
        "tokens do not rise",
        "A holder that was suspended cannot be told from its successor.",
        "locks:Locks.acquire",
        "self.last_token = next_number(self.last_token)",
        "self.last_token = 1",
        _SCHEDULES,
    ),
    _mutant(
        "any token renews",
        "A holder whose lease has ended believes that it has the lock.",
        "locks:Locks.renew",
        " or lease.token != token",
        "",
        _SCHEDULES,
    ),
    _mutant(
        "any token releases",
        "A late release frees the lock of the next holder.",
        "locks:Locks.release",
        " or lease.token != token",
        "",
        _SCHEDULES,
    ),
    _mutant(
        "a renewal may shorten a lease",
        "A lease ends before the time that its holder was told.",
        "locks:Locks.renew",
        "max(lease.until, expiry.until)",
        "expiry.until",
        _SCHEDULES,
    ),
    _mutant(
        "the timer of an old lease stays",
        "Each renewal leaves a timer, which fails once the lock is free.",
        "locks:Locks._grant",
        "self._end_lease(name)",
        "pass",
        *fails(test_locks.test_a_lock_has_one_holder_and_each_new_lease_a_higher_token),
    ),
    _mutant(
        "only its timer ends a lease",
        "A lease outlasts its end while many timers are due.",
        "locks:Locks.lease",
        " or row.expiry.has_passed()",
        "",
        *fails(test_locks.test_a_late_timer_neither_prolongs_its_lease_nor_ends_the_next),
    ),
    _mutant(
        "a lease is judged by its ttl",
        "A block runs under a lease that was granted at an old time, and has ended.",
        "lock:Lock._deadline",
        "min(by_date, sent + self._ttl)",
        "sent + self._ttl",
        _SCHEDULES,
    ),
    _mutant(
        "a lease is judged by the date alone",
        "A clock that is far behind keeps a block running.",
        "lock:Lock._deadline",
        "min(by_date, sent + self._ttl)",
        "by_date",
        *fails(test_lock.test_a_clock_that_is_an_hour_behind_does_not_stretch_a_lease),
    ),
    _mutant(
        "a lease has no margin",
        "A block on a machine whose clock is a little behind overlaps with the next.",
        "lock:Lock._deadline",
        " - self._margin",
        "",
        _SCHEDULES,
    ),
    _mutant(
        "cancellation stops the renewals",
        "A cancelled block's thread overlaps with the next holder.",
        "lock:Lock._hold",
        "shield=True",
        "shield=False",
        *fails(lambda: test_lock.disturb_a_block("cancel", "thread")),
    ),
    _mutant(
        "a running block ignores the wall clock",
        "It continues without a lease after its machine has slept.",
        "lock:Lock._watch_clock",
        "self._is_due(held.lease)",
        "False",
        *fails(lambda: test_lock.disturb_a_block("suspend", "await")),
    ),
    _mutant(
        "an ending block ignores the wall clock",
        "A lost lease is not reported.",
        "lock:Lock._hold",
        " or self._is_due(held.lease)",
        "",
        *fails(lambda: test_lock.disturb_a_block("suspend")),
    ),
    _mutant(
        "each entry has the same holder",
        "The late release of one block frees the lock under the next.",
        "lock:Lock._acquire",
        "secrets.token_hex(16)",
        "str(id(self))",
        *fails(test_lock.test_a_release_that_arrives_late_does_not_end_the_next_lease),
    ),
    _mutant(
        "a lease that is too short is given back at once",
        "Its timer is cancelled before it advances the time, so a proposer with an old time keeps a machine waiting.",
        "lock:Lock._give_back",
        "move_on_after(timeout)",
        "move_on_after(0)",
        *fails(test_lock.test_a_proposer_with_an_old_time_does_not_keep_a_machine_from_the_lock),
    ),
    _mutant(
        "only its timer ends a key",
        "A key outlasts its time while many timers are due.",
        "dictionary:_value_in",
        "row.expiry.has_passed()",
        "False",
        *fails(test_dictionary.test_a_key_is_missing_at_its_end_although_its_timer_is_late),
    ),
    _mutant(
        "a timer removes any value of its key",
        "A value without a time to live disappears.",
        "dictionary:Dict.expire_key",
        "return\n",
        "self.entries.pop(key, None); return\n",
        *fails(test_dictionary.test_a_timer_spares_a_value_that_a_subclass_has_assigned),
    ),
    _mutant(
        "a job is delivered before it is due",
        "Two workers have one job at the same time.",
        "queue:Queue.take",
        "self._next_ready(queue)",
        "self._next_ready(queue) or late",
        _SCHEDULES,
    ),
    _mutant(
        "a job that is taken leaves its queue",
        "It is lost with its worker.",
        "queue:Queue.take",
        "self.jobs[job.number] = taken",
        "del self.jobs[job.number]",
        _SCHEDULES,
    ),
    _mutant(
        "a free lock goes to any caller",
        "A newcomer overtakes the waiters.",
        "locks:Locks.acquire",
        "self._offer_lock(name) in (None, holder)",
        "True",
        _SCHEDULES,
    ),
    _mutant(
        "the last waiter gets the offer",
        "A later worker overtakes an earlier one.",
        "_waiters:Waiters.first",
        "self._table.filter(name=self._name, state=state).first()",
        "next(self._table.filter(name=self._name, state=state).values(reverse=True), None)",
        _SCHEDULES,
    ),
    _mutant(
        "a release calls no waiter",
        "The waiters sleep although the lock is free.",
        "locks:Locks.release",
        "self._offer_lock(name)",
        "pass",
        *_LOCK_MODEL,
    ),
    _mutant(
        "a leaving waiter ends any lease",
        "Two holders have one lock.",
        "locks:Locks.abandon_lock",
        " and self.leases[name].holder == holder",
        "",
        *_LOCK_MODEL,
    ),
    _mutant(
        "a repeated command moves a waiter",
        "A retry changes the order of the waiters.",
        "_waiters:Waiters.join",
        "known.arrival",
        "known.arrival + 100",
        *_JOB_MODEL,
    ),
    _mutant(
        "a dead worker keeps its offer",
        "The job is lost.",
        "queue:Queue.expire_job_waiter",
        "self._offer_job(job)",
        "pass",
        *_JOB_MODEL,
    ),
    _mutant(
        "a leaving worker keeps its job",
        "The job is lost.",
        "queue:Queue.abandon_job",
        "self._offer_job(job)",
        "pass",
        *fails(lambda: test_waiting.test_a_cancelled_pop_gives_up_its_place_or_its_job(is_available=True)),
    ),
    _mutant(
        "a late waiter cannot take its turn",
        "Slow workers pass a job around forever.",
        "_waiters:Waiters.reclaim_offer",
        'waiter.state != "late"',
        "True",
        *fails(lambda: _late(JobTurns)),
    ),
    _mutant(
        "a late waiter takes any turn",
        "It overtakes an earlier waiter.",
        "_waiters:Waiters.reclaim_offer",
        " or last.arrival < waiter.arrival",
        "",
        *fails(lambda: _late(LockTurns)),
    ),
    _mutant(
        "dead waiters expire one by one",
        "A crash loop delays the next turn by hours.",
        "_waiters:Waiters.expire",
        "range(2)",
        "range(1)",
        *fails(lambda: test_waiters.test_63_dead_waiters_cost_six_claim_times(JobTurns)),
    ),
    _mutant(
        "waiters are never evicted",
        "Dead waiters fill the state.",
        "_waiters:Waiters.join",
        "len(self._table) > MAX_WAITERS",
        "False",
        *fails(lambda: test_waiters.test_one_waiter_too_many_evicts_the_oldest_and_passes_on_its_offer(JobTurns)),
    ),
    _mutant(
        "a repeated take gets another job",
        "Each unknown outcome hides a job until its timeout.",
        "queue:Queue._job_of",
        "not worker",
        "True",
        *fails(test_waiting.test_unknown_outcomes_do_not_take_further_jobs),
    ),
    _mutant(
        "a repeated take may shorten the timeout",
        "A job is redelivered before the time that its worker was given.",
        "queue:Queue.take",
        "max(job.due, expiry.until)",
        "expiry.until",
        *fails(test_waiters.test_a_repeated_take_renews_the_same_delivery_and_never_shortens_it),
    ),
    _mutant(
        "a grace has its own grace",
        "Late blocks keep a dead holder's lease forever.",
        "_expiry:Expiry.advance",
        "self.grace, 0.0",
        "self.grace, self.grace",
        *fails(lambda: test_expiry.test_each_renewal_gets_one_grace(HeldLock)),
    ),
    _mutant(
        "a grace needs no outage",
        "Every dead holder keeps its lease too long.",
        "_expiry:Expiry.advance",
        "had_outage and self.grace",
        "self.grace",
        *fails(lambda: test_expiry.test_only_an_outage_extends_a_lease(HeldLock, "an idle cluster")),
    ),
    _mutant(
        "queries ignore an unused grace",
        "Keys disappear after an outage, and then reappear.",
        "_expiry:Expiry.has_passed",
        "not self.grace and ",
        "",
        *fails(test_expiry.test_keys_do_not_flicker_while_their_timers_wait_for_a_block),
    ),
)
"""All of them."""
