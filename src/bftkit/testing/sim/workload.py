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
"""Small limits that runs actually reach. Agreed time is disabled unless the profile enables it."""

_COUNT_BITS = 32
"""Number of low bits in a query's tag that hold the read number. The high bits hold the client number."""

Commands = Callable[[Random], bytes]
"""A function that generates a random command for the state machine."""

Queries = Callable[[Random], bytes]
"""A function that generates a random request for the state machine's `query` method."""


class Sum:
    """A state machine that adds decimal numbers.

    Each result is the running total, so it depends on all earlier commands.
    """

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
    """A sum that adds each number N immediately, and again from a timer after 10 * N milliseconds."""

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
    """The state machine of a simulated run, and the generators of its commands and queries."""

    make_machine: Callable[[], Application] = Sum
    """Creates a new state machine each time a member starts."""
    make_command: Commands = small_numbers
    limits: Limits = LIMITS
    """Limits of the cluster. The checkpoint interval comes from the profile instead."""
    make_query: Queries | None = None
    """Generates queries, each of which the state machine must answer.

    If None, clients send empty queries, and the state machine may raise an exception as long as it does so
    deterministically.
    """
    genesis_arguments: dict[str, Any] | None = None
    """Keyword arguments for the state machine's genesis."""
    application_governs: bool = False
    """Whether the state machine may reconfigure the group."""

    def new_machine(self) -> StateMachine:
        """Create the state machine.

        Returns:
            A new instance. A typed application is wrapped as a `StateMachine`.
        """
        return state_machine_of(self.make_machine())


class RequestSource:
    """Generates unique commands and queries for all clients of a run."""

    def __init__(self, workload: Workload, random: Random) -> None:
        self._workload = workload
        self._random = random
        self._commands = 0

    def command(self) -> bytes:
        """Return a command that differs from all others in this run."""
        self._commands += 1
        return tagged(self._commands, self._workload.make_command(self._random))

    def query(self, client: int, number: int, random: Random) -> bytes:
        """Return a query that is unique in this run, tagged with the client number and the read number."""
        make = self._workload.make_query
        return tagged(client << _COUNT_BITS | number, make(random) if make is not None else b"")
