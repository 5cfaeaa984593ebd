"""Run the stateless check on batches of new transactions, in the workers or in the node itself.

A worker gets several jobs at once, so it goes on while the node executes a block or waits for its disk. If transactions
still wait then, the workers are the bottleneck, and the node checks some too. `Inboxes` restores each source's order.

A shard has one job at a time. With `n` workers, worker `w` serves shard `w` for messages (`ingress.py`), and the shards
`w + n`, `w + 2n` and so on for transactions.
"""

from collections import deque
from collections.abc import Callable
from itertools import count, groupby
from operator import attrgetter

from bftkit.chain.protocol.context import Context
from bftkit.chain.protocol.events import Scope, Work, Worked
from bftkit.chain.protocol.mempool.check import Verdict, run_check
from bftkit.chain.protocol.mempool.entry import Entry
from bftkit.chain.protocol.mempool.intake import Intake
from bftkit.chain.protocol.tasks import MIN_ITEMS

JOB_SIZES = (64, 128, 128)
"""The most transactions in a worker's first job, and in each that it gets while it is busy."""

JOB_S = 0.02
"""The CPU time at which a job of slow checks is full, because another source's transaction may wait for it."""

CHECKS_PER_TURN = 48
"""Number of transactions that the node itself checks in one turn. A vote waits for at most these."""

CHECKS_BESIDE_WORKERS = 16
"""The same while all workers are busy. Their answers, and so their next jobs, wait for the turn."""

BESIDE_WORKERS_S = 0.002
"""The CPU time that those may take. A node that has workers leaves slow checks to them."""

_SOURCE = attrgetter("source")
_PROBLEM = attrgetter("problem")


class Checker:
    """The stateless checks that have begun.

    Args:
        context: The node's surroundings.
        intake: Where the transactions wait.
        workers: The number of workers, which may be 0.
        has_power: Returns whether a peer is a validator.
        scope: Returns what a job says about the current epoch.
    """

    def __init__(
        self,
        context: Context,
        intake: Intake,
        workers: int,
        has_power: Callable[[bytes], bool],
        scope: Callable[[], Scope],
    ) -> None:
        self._own = context.settings.key
        self._outputs = context.outputs
        self._meter = context.meter
        self._intake = intake
        self._inboxes = intake.inboxes
        self._has_power = has_power
        self._scope = scope
        self._jobs: list[dict[int, list[Entry]]] = [{} for _ in range(workers)]
        """The unanswered jobs of each worker, by shard."""
        self._unfinished: deque[Entry] = deque()
        """What the workers have given back unchecked."""
        self._seconds_each = 0.0
        """The mean CPU time of a check in the last job."""

    @property
    def has_work(self) -> bool:
        """Whether `run` would do anything."""
        return bool(self._unfinished) or (self._inboxes.has_waiting and self._has_room())

    def _has_room(self) -> bool:
        return not self._jobs or self._own_share() > 0 or min(map(len, self._jobs)) < len(JOB_SIZES)

    def backlog(self, worker: int) -> int:
        """Return the number of transactions that a worker must check before it gets to another job."""
        return sum(map(len, self._jobs[worker].values()))

    def run(self) -> None:
        """Give the workers as many jobs as they take, and do one turn's checks here."""
        if self._unfinished:
            share = min(len(self._unfinished), CHECKS_PER_TURN)
            self._check_here([self._unfinished.popleft() for _ in range(share)])
        elif self._jobs:
            self._check_here(self._start_jobs())
        else:
            self._check_here(self._intake.take(CHECKS_PER_TURN))

    def _start_jobs(self) -> list[Entry]:
        """Fill the shortest queues of the workers, and return the transactions that are left to the node."""
        workers = len(self._jobs)
        own_share = self._own_share()
        while self._inboxes.has_waiting:
            worker = min(range(workers), key=lambda each: len(self._jobs[each]))
            jobs = self._jobs[worker]
            if len(jobs) == len(JOB_SIZES):
                return self._intake.take(own_share)
            entries = self._intake.take(max(MIN_ITEMS, self._fitting(JOB_SIZES[len(jobs)], JOB_S)))
            if len(entries) < MIN_ITEMS and len(entries) <= own_share:
                return entries
            shard = next(each for each in count(worker + workers, workers) if each not in jobs)
            jobs[shard] = entries
            self._outputs.append(Work(shard, self._scope(), [entry.data for entry in entries]))
        return []

    def _own_share(self) -> int:
        return self._fitting(CHECKS_BESIDE_WORKERS, BESIDE_WORKERS_S)

    def _fitting(self, most: int, seconds: float) -> int:
        """Return how many checks fit into a time, up to a limit."""
        return most if most * self._seconds_each <= seconds else int(seconds / self._seconds_each)

    def _check_here(self, entries: list[Entry]) -> None:
        check = self._intake.check
        self._meter.charge(None)
        for source, group in groupby(entries, _SOURCE):
            portion = list(group)
            verdicts = [run_check(check, entry.data) for entry in portion]
            self._inboxes.on_checked(portion, verdicts)
            self._meter.charge(self._payer(source, verdicts))

    def on_worked(self, worked: Worked) -> None:
        """Take a worker's verdicts on the first transactions of a job."""
        entries = self._jobs[worked.shard % len(self._jobs)].pop(worked.shard)
        checked = entries[: len(worked.results)]
        self._unfinished += entries[len(checked) :]
        self._inboxes.on_checked(checked, worked.results)
        if worked.seconds:
            self._seconds_each = sum(worked.seconds) / len(worked.seconds)
        start = 0
        for source, group in groupby(checked, _SOURCE):
            end = start + len(list(group))
            if payer := self._payer(source, worked.results[start:end]):
                self._meter.spend(payer, sum(worked.seconds[start:end]))
            start = end

    def _payer(self, source: bytes, verdicts: list[Verdict]) -> bytes | None:
        """Return the peer that pays for the checks of a portion of its transactions, if any.

        A correct validator relays valid transactions of any origin, and paying would delay its votes. A portion with an
        invalid transaction is not from a correct validator.
        """
        if source == self._own:
            return None
        is_free = self._has_power(source) and not any(map(_PROBLEM, verdicts))
        return None if is_free else source
