"""Workloads, which define the state machine and the client commands for a simulated run."""

from bisect import insort
from collections.abc import Callable
from datetime import datetime, timedelta
from random import Random
from typing import Any

import msgspec

from bftkit.app.execution.blocks import now
from bftkit.app.execution.budget import bytes_for_sessions
from bftkit.app.execution.state_machine import StateMachine
from bftkit.app.typed.machine import Application, state_machine_of
from bftkit.core.epoch import Limits
from bftkit.testing.checks.tagged_machine import tagged

LIMITS = Limits(max_command_bytes=128, max_batch_bytes=4_096, authority_bytes=bytes_for_sessions(64), clock_ms=0)
"""Default limits for simulations, small enough to be reached in practice.

Agreed time is disabled unless the profile enables it.
"""

_COUNT_BITS = 32
"""Number of low bits in a query's tag that hold the read number.

The high bits hold the client number.
"""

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
        """Add a number and return the new sum."""
        self.total += int(command)
        return b"%d" % self.total

    def query(self, request: bytes) -> bytes:
        """Return the sum."""
        return b"%d" % self.total

    def snapshot(self) -> bytes:
        """Serialise the sum as a decimal number."""
        return b"%d" % self.total

    def restore(self, data: bytes) -> None:
        """Restore the sum from a snapshot."""
        self.total = int(data)


class LateSum(Sum):
    """A state machine that adds each number N immediately, and again from a timer after 10 * N milliseconds."""

    total: int

    def __init__(self) -> None:
        super().__init__()
        self._timers: list[tuple[datetime, int]] = []

    def apply(self, command: bytes) -> bytes:
        """Add a number, set a timer to add it again, and return the new sum."""
        number = int(command)
        insort(self._timers, (now() + timedelta(milliseconds=10 * number), number))
        return super().apply(command)

    def next_due(self) -> datetime | None:
        """Return the due time of the earliest timer, or None if no timer is set."""
        return self._timers[0][0] if self._timers else None

    def on_time(self) -> None:
        """Remove the earliest timer and add its number to the sum."""
        self.total += self._timers.pop(0)[1]

    def snapshot(self) -> bytes:
        """Serialise the sum and the pending timers."""
        return msgspec.msgpack.encode((self.total, self._timers))

    def restore(self, data: bytes) -> None:
        """Restore the sum and the pending timers from a snapshot."""
        self.total, self._timers = msgspec.msgpack.decode(data, type=tuple[int, list[tuple[datetime, int]]])


def small_numbers(random: Random) -> bytes:
    """Return a random number as a command for `Sum`."""
    return b"%d" % random.randrange(-99, 100)


class Workload(msgspec.Struct, frozen=True):
    """The state machine for a simulated run, together with its command and query generators."""

    make_machine: Callable[[], Application] = Sum
    """Creates a new state machine each time a member starts."""
    make_command: Commands = small_numbers
    limits: Limits = LIMITS
    """The cluster's limits, except for the checkpoint interval, which comes from the profile."""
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
        """Generate a command that is unique within this run."""
        self._commands += 1
        return tagged(self._commands, self._workload.make_command(self._random))

    def query(self, client: int, number: int, random: Random) -> bytes:
        """Return a query that is unique in this run, tagged with the client number and the read number."""
        make = self._workload.make_query
        return tagged(client << _COUNT_BITS | number, make(random) if make is not None else b"")
