"""The ready classes, broken on purpose: leases, times to live, and redelivery."""

from collections.abc import Callable
from inspect import unwrap
from typing import Any

from tests.batteries import test_dictionary, test_lock, test_locks, test_queue
from tests.mutants.runner import Mutant, fails, rewriting


def _mutant(name: str, breaks: str, target: str, old: str, new: str, test: Callable[..., Any]) -> Mutant:
    def make(original: Any) -> Any:
        return rewriting(old, new)(unwrap(original))  # the source has the decorator

    return Mutant(f"batteries: {name}", breaks, f"bftkit.batteries.{target}", make, fails(test))


MUTANTS = (
    _mutant(
        "any holder renews by acquiring",
        "Two holders have one lock.",
        "locks:Locks.acquire",
        "lease.holder == holder",
        "True",
        test_locks.test_a_lock_has_one_holder_and_each_new_lease_a_higher_token,
    ),
    _mutant(
        "tokens do not rise",
        "A holder that was suspended cannot be told from its successor.",
        "locks:Locks.acquire",
        "self.last_token += 1",
        "self.last_token = 1",
        test_locks.test_a_lock_has_one_holder_and_each_new_lease_a_higher_token,
    ),
    _mutant(
        "any token renews",
        "A holder whose lease has ended believes that it has the lock.",
        "locks:Locks.renew",
        " or lease.token != token",
        "",
        test_locks.test_an_old_token_neither_renews_nor_releases,
    ),
    _mutant(
        "any token releases",
        "A late release frees the lock of the next holder.",
        "locks:Locks.release",
        " or lease.token != token",
        "",
        test_locks.test_an_old_token_neither_renews_nor_releases,
    ),
    _mutant(
        "a renewal may shorten a lease",
        "A lease ends before the time that its holder was told.",
        "locks:Locks.renew",
        "max(lease.until, until)",
        "until",
        test_locks.test_a_renewal_never_shortens_a_lease_and_an_idle_cluster_ends_it,
    ),
    _mutant(
        "the timer of an old lease stays",
        "It ends the lease that has replaced it.",
        "locks:Locks._grant",
        "self.expire_lease(name)",
        "pass",
        test_locks.test_a_renewal_never_shortens_a_lease_and_an_idle_cluster_ends_it,
    ),
    _mutant(
        "only its timer ends a lease",
        "A lease outlasts its end while many timers are due.",
        "locks:Locks.lease",
        " and now() < lease.until",
        "",
        test_locks.test_a_late_timer_neither_prolongs_its_lease_nor_ends_the_next,
    ),
    _mutant(
        "a lease is judged by its ttl",
        "A block runs under a lease that was granted at an old time, and has ended.",
        "lock:Lock._deadline",
        "min(by_date, sent + self._ttl)",
        "sent + self._ttl",
        test_lock.test_a_lease_that_has_ended_before_it_arrives_is_not_used,
    ),
    _mutant(
        "a lease is judged by the date alone",
        "A clock that is far behind keeps a block running.",
        "lock:Lock._deadline",
        "min(by_date, sent + self._ttl)",
        "by_date",
        test_lock.test_a_clock_that_is_an_hour_behind_does_not_stretch_a_lease,
    ),
    _mutant(
        "a lease has no margin",
        "A block on a machine whose clock is a little behind overlaps with the next.",
        "lock:Lock._deadline",
        " - self._margin",
        "",
        test_lock.test_a_block_is_cancelled_before_its_lease_ends_although_its_clock_is_behind,
    ),
    _mutant(
        "each entry has the same holder",
        "The late release of one block frees the lock under the next.",
        "lock:Lock._acquire",
        "holder, pause = secrets.token_hex(16),",
        "holder, pause = str(id(self)),",
        test_lock.test_a_release_that_arrives_late_does_not_end_the_next_lease,
    ),
    _mutant(
        "only its timer ends a key",
        "A key outlasts its time while many timers are due.",
        "dictionary:_value_in",
        "now() < row.until",
        "True",
        test_dictionary.test_a_key_is_missing_at_its_end_although_its_timer_is_late,
    ),
    _mutant(
        "a timer removes any value of its key",
        "A value without a time to live disappears.",
        "dictionary:Dict.expire_key",
        "_value_in(self.entries.get(key)) is None",
        "True",
        test_dictionary.test_a_new_value_outlasts_the_time_of_the_old_one,
    ),
    _mutant(
        "a job is delivered before it is due",
        "Two workers have one job at the same time.",
        "queue:Queue.take",
        " or now() < job.due",
        "",
        test_queue.test_a_job_is_delivered_again_after_the_time_of_its_worker_until_it_is_acknowledged,
    ),
    _mutant(
        "a job that is taken leaves its queue",
        "It is lost with its worker.",
        "queue:Queue.take",
        "self._store(Job(",
        "(Job(",
        test_queue.test_a_job_is_delivered_again_after_the_time_of_its_worker_until_it_is_acknowledged,
    ),
)
"""All of them."""
