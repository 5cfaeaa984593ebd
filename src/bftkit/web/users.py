"""The bounds on one user of a gateway, and the records that name a user who reaches them.

A user is a token. All loopback clients without a token are one more user, and all other requests without a token are
another. No user gets more than half of a resource, so a hostile token leaves the other half to the other users.
"""

import logging
import math
import time
from collections import Counter
from collections.abc import AsyncIterator, Awaitable, Callable, Iterator
from contextlib import AbstractContextManager, asynccontextmanager, contextmanager

import anyio

from bftkit.client.admin_queries import QUERY_METER
from bftkit.client.replies import QUERY_INTERRUPTED
from bftkit.errors import NotReady
from bftkit.host.network.quotas import blocked_s, measured
from bftkit.web.problems import HttpProblem, ProblemCode

LOOPBACK, ANONYMOUS = "(loopback)", "(anonymous)"
"""Names of the users without a token. No token can have such a name."""

TIME_SHARE, TIME_BURST_S = 0.5, 1.0
"""The fraction of the event loop's time that one user may take, and the length of a burst in seconds."""
RATE_BURST_S = 2.0
READS = 16
"""Maximum number of one user's reads that are at the members.

All users read through one connection, which a member serves in order, so further reads must wait at the gateway. A user
whose reads are slow gets fewer: as many as a member runs in half of the timeout, and at least one.
"""
SLOW_S = 600.0
"""Seconds for which a slow read reduces the number of its user's reads at the members."""
PAGES = 8
"""Maximum number of pages of old blocks that are being fetched or sent for one user."""
NOTABLE_S, PERIOD_S = 1.0, 5.0
"""A user is logged if the members report `NOTABLE_S` seconds for its queries within a period of `PERIOD_S` seconds."""
WARN_S = 60.0
"""Minimum interval between two warnings about the same user and limit, in seconds."""

_log = logging.getLogger("bftkit")


class _Reads:
    """The reads of one user that are at the members, and the queue of its further reads."""

    def __init__(self, timeout_s: float) -> None:
        self._timeout_s = timeout_s
        self._running = 0
        self._abandoned_until: list[float] = []
        """The times until which cancelled reads still count, in ascending order. A member runs them regardless."""
        self._most, self._slow_until = READS, 0.0
        self._queue = anyio.Lock(fast_acquire=True)
        self._released: anyio.Event | None = None

    def try_acquire(self) -> bool:
        """Count a new read if it need not wait, and return whether it was counted."""
        if is_free := not self._queue.locked() and self._has_room():
            self._running += 1
        return is_free

    async def acquire(self) -> None:
        """Count a new read once there is room, in the order of arrival."""
        async with self._queue:
            while not self._has_room():
                self._released = anyio.Event()
                with anyio.CancelScope(deadline=min(self._abandoned_until, default=math.inf)):
                    await self._released.wait()
            self._running += 1

    def release(self, *, is_abandoned: bool) -> None:
        """Stop counting a read, or do so after the timeout if the read was cancelled."""
        self._running -= 1
        if is_abandoned:
            self._abandoned_until.append(anyio.current_time() + self._timeout_s)
        if self._released is not None:
            self._released.set()

    def record(self, seconds: float) -> None:
        """Reduce the number of reads if a member has run a single read for too long."""
        most = max(1, int(self._timeout_s / 2 / seconds))
        if most < READS and most <= self._most:
            self._most, self._slow_until = most, anyio.current_time() + SLOW_S

    def _has_room(self) -> bool:
        now = anyio.current_time()
        if now >= self._slow_until:
            self._most = READS
        self._abandoned_until = [until for until in self._abandoned_until if until > now]
        return self._running + len(self._abandoned_until) < self._most


class User:
    """What one user has used, and its limits."""

    def __init__(self, name: str, timeout_s: float) -> None:
        self.name: str = name
        self.requests: int = 0
        self.seconds: float = 0.0
        """The gateway's CPU time for the user, plus the time for which a member has run the user's queries."""
        self.limited: Counter[str] = Counter()
        """How often each limit has refused or delayed the user."""
        self.pages: anyio.Semaphore = anyio.Semaphore(PAGES, fast_acquire=True)
        self._reads = _Reads(timeout_s)
        self._rate_paid_at = self._time_paid_at = 0.0
        """The times at which the user may start a full burst again."""
        self._time_queue = anyio.Lock(fast_acquire=True)
        self._period_ends_at = self._period_query_s = 0.0
        self._warn_at: dict[str, float] = {}

    def __str__(self) -> str:
        return f"the user {self.name}" if self.name in (LOOPBACK, ANONYMOUS) else f"the token {self.name}"

    def report(self, limit: str) -> None:
        """Count and log that the user has reached a limit."""
        self.limited[limit] += 1
        self._warn(limit, "%s has reached its limit at the gateway: %s", limit)

    def _warn(self, subject: str, text: str, *values: object) -> None:
        if (now := time.monotonic()) >= self._warn_at.get(subject, now):
            self._warn_at[subject] = now + WARN_S
            _log.warning(text, self, *values)

    def count_request(self, rate: float) -> None:
        """Charge a request to the user's rate limit of `rate` requests per second.

        Raises:
            HttpProblem: The limit is exceeded.
        """
        now = time.monotonic()
        self.requests += 1
        if (early_s := self._rate_paid_at - now - RATE_BURST_S) >= 0:
            self.report("rate")
            detail = f"rate limit exceeded for {self}: at most {rate:g} requests per second"
            raise HttpProblem(ProblemCode.TOO_MANY, detail, retry_after=early_s)
        self._rate_paid_at = max(self._rate_paid_at, now) + 1 / rate

    async def pay_for(self, work: Awaitable[None]) -> None:
        """Await `work`, and charge the user for the time that it runs between its suspensions."""
        await measured(work, self._charge)

    def _charge(self, cpu_s: float, elapsed_s: float) -> None:
        self.seconds += cpu_s
        spent_s = blocked_s(cpu_s, elapsed_s)
        self._time_paid_at = max(self._time_paid_at, time.monotonic() - spent_s) + spent_s / TIME_SHARE

    def watching(self) -> AbstractContextManager[None]:
        """Attribute the members' work on the watches in a `with` block to the user."""
        return self._metering(self._add_query_time)

    @contextmanager
    def _metering(self, meter: Callable[[float], None]) -> Iterator[None]:
        previous = QUERY_METER.set(meter)
        try:
            yield
        except NotReady as error:
            if error.activity is QUERY_INTERRUPTED:
                self.limited["interrupted"] += 1
                self._warn("interrupted", "the members have interrupted a query of %s")
            raise
        finally:
            QUERY_METER.reset(previous)

    def _add_read_time(self, seconds: float) -> None:
        self._reads.record(seconds)
        self._add_query_time(seconds)

    def _add_query_time(self, seconds: float) -> None:
        if (now := time.monotonic()) >= self._period_ends_at:
            self._period_ends_at, self._period_query_s = now + PERIOD_S, 0.0
        self.seconds += seconds
        self._period_query_s += seconds
        if self._period_query_s >= NOTABLE_S:
            text = "%s sends expensive queries: the members have reported %.1f s of work within %g s"
            self._warn("expensive", text, self._period_query_s, PERIOD_S)

    async def await_time(self) -> None:
        """Wait until the user is within its share of the event loop. Call this before each expensive step."""
        if self._time_queue.locked() or self._time_paid_at > time.monotonic() + TIME_BURST_S:
            self.report("time")
            async with self._time_queue:
                await anyio.sleep(max(0.0, self._time_paid_at - time.monotonic() - TIME_BURST_S))

    @asynccontextmanager
    async def reading(self, timeout_s: float) -> AsyncIterator[None]:
        """Hold one of the user's `READS` during an `async with` block, and until its answer may be decoded.

        The members' work on the block's queries is attributed to the user. Give each query the gateway's full timeout,
        because a query that times out frees its place while a member may still hold it.

        Raises:
            HttpProblem: None became free within `timeout_s` seconds.
        """
        if not self._reads.try_acquire():
            self.report("reads")
            with anyio.move_on_after(timeout_s) as wait:
                await self._reads.acquire()
            if wait.cancelled_caught:
                raise HttpProblem(ProblemCode.TOO_MANY, f"{self} has too many slow reads; retry later", retry_after=1)
        is_abandoned = False
        try:
            try:
                with self._metering(self._add_read_time):
                    yield
            except anyio.get_cancelled_exc_class():
                is_abandoned = True
                raise
            await self.await_time()
        finally:
            self._reads.release(is_abandoned=is_abandoned)


class Quota:
    """A limit on a resource, of which one user may hold half."""

    def __init__(self, name: str, most: int) -> None:
        self.name: str = name
        self.most: int = most
        self.taken: int = 0
        self.by_user: Counter[User] = Counter()

    def require_room(self, user: User, amount: int) -> None:
        """Check that a user may take `amount` more units.

        Raises:
            HttpProblem: The user's half or the whole resource is exhausted.
        """
        if self.by_user[user] + amount > (half := (self.most + 1) // 2):
            user.report(self.name)
            detail = f"{user} has reached its limit of {half:,} for `{self.name}`; retry later"
            raise HttpProblem(ProblemCode.TOO_MANY, detail, retry_after=1)
        if self.taken + amount > self.most:
            self.by_user.most_common(1)[0][0].report(self.name)
            detail = f"the gateway has reached its limit of {self.most:,} for `{self.name}`; retry later"
            raise HttpProblem(ProblemCode.UNAVAILABLE, detail, retry_after=1)

    def take(self, user: User, amount: int = 1) -> None:
        """Reserve `amount` units for a user, with the errors of `require_room`."""
        self.require_room(user, amount)
        self.taken += amount
        self.by_user[user] += amount

    def release(self, user: User, amount: int = 1) -> None:
        """Return units that `take` has reserved."""
        self.taken -= amount
        self.by_user[user] -= amount
        if not self.by_user[user]:
            del self.by_user[user]
