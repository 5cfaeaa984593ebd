"""Bound the share of the event loop's time, and the number of sockets, that one key or all strangers can take.

Time is measured instead of counting handshakes, messages or bytes, because an expensive key exchange or a stream of
KeyUpdate records passes every such count. A key's budget reads the thread's CPU time: by the wall clock, a correct peer
would pay for other processes, since a thread is most often suspended in a system call.
"""

import errno
from collections import Counter
from collections.abc import Iterator
from contextlib import contextmanager
from math import inf
from time import perf_counter, thread_time
from typing import Final, NamedTuple

import anyio

SLICE_S: Final = 0.002
"""Time after which work for one socket yields to the event loop, and the size of a loan, in seconds."""

SWITCH_S: Final = 0.000_1
"""The charge for suspending and resuming a task, in seconds. The task cannot measure that work of the event loop."""

BURST_S: Final = 0.2
"""How long a budget saves up its share, in seconds. Many small budgets therefore save no more than a large one."""

MAX_DEBT_S: Final = 0.5
"""The most work that a budget owes, in seconds, because a measurement may include a pause of the whole process."""

MIN_HANDSHAKE_S: Final = 1.0
"""Time for which a handshake keeps its place against newer ones, in seconds."""


class KnockNumber(NamedTuple):
    """Orders the knocks of one key."""

    serial: int
    """The serial of the client's record, which stands for its run."""
    attempt: int


type Group = bool | str
"""How a knock has come: whether it was meant for this node, and not passed on by a seed; or through which sentry."""


class _Handshake(NamedTuple):
    began: float
    group: Group


class Budget:
    """A token bucket of measured time. Synchronous work inside ``with budget`` is charged to it.

    Args:
        share: The fraction of the event loop's time that the bucket earns.
        places: The maximum number of inbound handshakes in each group. Groups cannot displace each other.
        lender: The budget from which this one borrows when its own time is spent. Borrowers wait in one queue.
    """

    def __init__(self, share: float, places: int = 0, lender: Budget | None = None) -> None:
        self.share: float = share
        self.places: int = places
        self._lender = lender
        self._knocks: dict[Group, KnockNumber] = {}
        """The newest knock of each group."""
        self.handshakes: dict[anyio.CancelScope, _Handshake] = {}
        """The inbound handshakes, oldest first."""
        self.queue: anyio.Lock = anyio.Lock(fast_acquire=True)
        self._clock = thread_time if lender else perf_counter  # one key must not pay for other threads and processes
        self._began = list[float]()
        self._balance = 0.0
        self._updated_at = perf_counter() - BURST_S

    def __enter__(self) -> None:
        self._began.append(self._clock())

    def __exit__(self, *_: object) -> None:
        self.spend(self._clock() - self._began.pop())

    def spend(self, seconds: float) -> float:
        """Charge work that has been done, and return the balance in seconds."""
        now = perf_counter()
        earned = (now - self._updated_at) * self.share
        saved = min(self._balance + earned, max(BURST_S * self.share, SLICE_S))
        self._balance = max(saved - seconds, -MAX_DEBT_S)
        self._updated_at = now
        return self._balance

    def has_credit(self) -> bool:
        """Return whether work may start without `wait`."""
        return (self._balance >= 0 or self.spend(0) >= 0) and not self.queue.locked()

    async def wait(self) -> None:
        """Wait for credit, in the order of arrival. Credit is earned or borrowed, whichever comes first."""
        if self.spend(SWITCH_S) < 0 or self.queue.locked():
            async with self.queue:
                while (balance := self.spend(0)) < 0:
                    # Earn a whole slice, because a timer for less costs about as much as it saves.
                    earned_in_s = (SLICE_S - balance) / self.share if self.share else inf
                    if self._lender is None:
                        await anyio.sleep(earned_in_s)
                        continue
                    with anyio.move_on_after(earned_in_s):
                        await self._lender.wait()
                        self._lender.spend(SLICE_S)
                        self.spend(-SLICE_S)

    def note_knock(self, number: KnockNumber, *, group: Group) -> bool:
        """Remember a verified knock, and return whether it is newer than all earlier ones of its group."""
        if number <= self._knocks.get(group, KnockNumber(0, 0)):
            return False
        self._knocks[group] = number
        return True

    def take_place(self, *, group: Group = False) -> anyio.CancelScope | None:
        """Return the scope for another handshake, or None if there is no place. A slow handshake loses its place."""
        rivals = [scope for scope, each in self.handshakes.items() if each.group == group]
        if len(rivals) >= self.places:
            oldest = rivals[0]
            if perf_counter() < self.handshakes[oldest].began + MIN_HANDSHAKE_S:
                return None
            del self.handshakes[oldest]
            oldest.cancel()
        scope = anyio.CancelScope()
        self.handshakes[scope] = _Handshake(perf_counter(), group)
        return scope


class SocketQuota:
    """Bounds the sockets of all dials, handshakes and connections together.

    At the limit, the budget with the smallest share for each of its sockets loses its newest one.

    Args:
        limit: The number of sockets. An eighth more may be open while those that have lost their places are closing.
    """

    def __init__(self, limit: int) -> None:
        self._limit = limit
        self.holders: dict[anyio.CancelScope, Budget] = {}
        """The budget for which the socket in each scope counts, oldest first."""

    @contextmanager
    def place(self, scope: anyio.CancelScope, holder: Budget) -> Iterator[None]:
        """Count a socket during the block. Its scope is cancelled if it loses its place.

        Raises:
            OSError: There is no place for the socket.
        """
        self.holders[scope] = holder
        try:
            self._make_room(scope)
            yield
        finally:
            del self.holders[scope]

    def _make_room(self, newest: anyio.CancelScope) -> None:
        holders = self.holders
        if len(holders) > self._limit:
            live = [each for each in reversed(holders) if each is newest or not each.cancel_called]
            counts = Counter([holders[each] for each in live])
            loser = min(live, key=lambda each: holders[each].share / counts[holders[each]])
            if loser is newest or len(holders) > self._limit + self._limit // 8:
                raise OSError(errno.EMFILE, "the peers occupy half of the limit on open files; raise that limit")
            loser.cancel()
