"""The replicated state machine of a simulated run and the commands of its clients: a sum by default."""

from bisect import insort
from collections.abc import Callable
from datetime import datetime, timedelta
from random import Random
from typing import Any

import msgspec

from bftkit.app.execution.blocks import now
from bftkit.app.execution.state_machine import StateMachine
from bftkit.app.typed.machine import Application, state_machine_of
from bftkit.core.epoch import Limits
from bftkit.testing.checks.tagged_machine import tagged

LIMITS = Limits(max_command_bytes=128, max_batch_bytes=4_096, max_sessions=64, clock_ms=0)
"""Small bounds, so that batches fill and sessions count. The sum needs no time; a profile may turn it on."""

_COUNT_BITS = 32
"""The tag of a query holds the client's number, then the read's in this many bits."""

Commands = Callable[[Random], bytes]
"""Makes a command for the state machine from a random source."""

Queries = Callable[[Random], bytes]
"""Makes a query for the state machine's `query` from a random source."""


class Sum:
    """Adds numbers in decimal. Each result is the sum so far, so it depends on all commands before."""

    def __init__(self) -> None:
        self.total: int = 0

    def apply(self, command: bytes) -> bytes:
        """Add a number; return the sum."""
        self.total += int(command)
        return b"%d" % self.total

    def query(self, request: bytes) -> bytes:
        """Return the sum."""
        return b"%d" % self.total

    def snapshot(self) -> bytes:
        """Return the sum."""
        return b"%d" % self.total

    def restore(self, data: bytes) -> None:
        """Replace the sum."""
        self.total = int(data)


class LateSum(Sum):
    """Adds each number at once, and once more when so many hundredths of a second have passed."""

    total: int

    def __init__(self) -> None:
        super().__init__()
        self._timers: list[tuple[datetime, int]] = []

    def apply(self, command: bytes) -> bytes:
        """Add a number and set its timer; return the sum."""
        number = int(command)
        insort(self._timers, (now() + timedelta(milliseconds=10 * number), number))
        return super().apply(command)

    def next_due(self) -> datetime | None:
        """Return the time of the first timer."""
        return self._timers[0][0] if self._timers else None

    def on_time(self) -> None:
        """Run the first timer."""
        self.total += self._timers.pop(0)[1]

    def snapshot(self) -> bytes:
        """Return the sum and the timers."""
        return msgspec.msgpack.encode((self.total, self._timers))

    def restore(self, data: bytes) -> None:
        """Replace the sum and the timers."""
        self.total, self._timers = msgspec.msgpack.decode(data, type=tuple[int, list[tuple[datetime, int]]])


def small_numbers(random: Random) -> bytes:
    """Return a random number as a command for `Sum`."""
    return b"%d" % random.randrange(-99, 100)


class Workload(msgspec.Struct, frozen=True):
    """The state machine, and what clients send to it."""

    make_machine: Callable[[], Application] = Sum
    """Makes a new state machine for each start of each member."""
    make_command: Commands = small_numbers
    limits: Limits = LIMITS
    """Limits of the cluster. The checkpoint interval comes from the profile instead."""
    make_query: Queries | None = None
    """Makes the queries of readers; the state machine must answer each one.

    Without it, readers send empty queries. The machine may then raise an error, if it always does so in the same state.
    """
    genesis_arguments: dict[str, Any] | None = None
    """Arguments of the state machine's genesis, by name."""
    application_governs: bool = False
    """Whether the state machine may change the group."""

    def new_machine(self) -> StateMachine:
        """Return a new state machine, also for a typed class."""
        return state_machine_of(self.make_machine())


class RequestSource:
    """Makes the commands and queries of all clients of a run. No two are equal."""

    def __init__(self, workload: Workload, random: Random) -> None:
        self._workload = workload
        self._random = random
        self._commands = 0

    def command(self) -> bytes:
        """Return a command that differs from all others in this run."""
        self._commands += 1
        return tagged(self._commands, self._workload.make_command(self._random))

    def query(self, client: int, number: int, random: Random) -> bytes:
        """Return the query of a client's read, given the numbers of both. It differs from all others in this run."""
        make = self._workload.make_query
        return tagged(client << _COUNT_BITS | number, make(random) if make is not None else b"")
