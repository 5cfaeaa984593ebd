"""The ready classes, broken on purpose: leases, times to live, and redelivery."""

from inspect import unwrap
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import Any

from bftkit.admin.testnet import NewCluster, write_testnet
from bftkit.batteries.store import Store
from bftkit.blocking import Node
from tests.batteries import test_lock
from tests.blocking import test_blocking_lock
from tests.mutants.library.battery_schedules import BatterySchedules
from tests.mutants.runner import Hunt, Mutant, fails, rewriting

_SCHEDULES, _LIED_TO = BatterySchedules(), BatterySchedules("pbft")


def _mutant(name: str, breaks: str, target: str, old: str, new: str, *hunts: Hunt) -> Mutant:
    def make(original: Any) -> Any:
        return rewriting(old, new)(unwrap(original))  # the source has the decorator

    return Mutant(f"batteries: {name}", breaks, f"bftkit.batteries.{target}", make, hunts)


def _with_a_node() -> None:
    with TemporaryDirectory() as directory:
        write_testnet(net := Path(directory) / "net", NewCluster(replicas=1, engine="raft", base_port=0))
        with Node.open(str(net / "n0/bftkit.toml"), Store()) as node:
            test_blocking_lock.test_a_block_is_told_to_stop_and_its_lease_stays_until_it_has(node)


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
        "max(lease.until, until)",
        "until",
        _SCHEDULES,
    ),
    _mutant(
        "the timer of an old lease stays",
        "It ends the lease that has replaced it.",
        "locks:Locks._grant",
        "self.expire_lease(name)",
        "pass",
        _SCHEDULES,
    ),
    _mutant(
        "only its timer ends a lease",
        "A lease outlasts its end while many timers are due.",
        "locks:Locks.lease",
        " and now() < lease.until",
        "",
        BatterySchedules(first=64),
    ),
    _mutant(
        "a lease is judged by its ttl",
        "A block runs under a lease that was granted at an old time, and has ended.",
        "lock:Lock._deadline",
        "min(by_date, sent + self._ttl)",
        "sent + self._ttl",
        _LIED_TO,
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
        "each entry has the same holder",
        "The late release of one block frees the lock under the next.",
        "lock:Lock._acquire",
        "lease.\n        holder, pause = secrets.token_hex(16),",
        "lease.\n        holder, pause = str(id(self)),",
        *fails(test_lock.test_a_release_that_arrives_late_does_not_end_the_next_lease),
    ),
    _mutant(
        "a lease that is too short is given back at once",
        "Its timer is cancelled before it advances the time, so an origin that gives no time keeps a machine waiting.",
        "lock:Lock._give_back",
        "move_on_after(timeout)",
        "move_on_after(0)",
        *fails(test_lock.test_an_origin_that_gives_no_time_does_not_keep_a_machine_from_the_lock),
    ),
    Mutant(
        "batteries: a lost lease is released under its thread",
        "The next holder begins while a block in a thread has not yet seen that it must stop.",
        "bftkit.blocking.lock:BlockingLock._hold",
        rewriting("shield=True", "shield=False"),
        fails(_with_a_node),
    ),
    _mutant(
        "only its timer ends a key",
        "A key outlasts its time while many timers are due.",
        "dictionary:_value_in",
        "now() < row.until",
        "True",
        _SCHEDULES,
    ),
    _mutant(
        "a timer removes any value of its key",
        "A value without a time to live disappears.",
        "dictionary:Dict.expire_key",
        "_value_in(self.entries.get(key)) is None",
        "True",
        _SCHEDULES,
    ),
    _mutant(
        "a job is delivered before it is due",
        "Two workers have one job at the same time.",
        "queue:Queue.take",
        " or now() < job.due",
        "",
        _SCHEDULES,
    ),
    _mutant(
        "a job that is taken leaves its queue",
        "It is lost with its worker.",
        "queue:Queue.take",
        "self.jobs[job.number] = taken",
        "del self.jobs[job.number]; taken",
        _SCHEDULES,
    ),
)
"""All of them."""
