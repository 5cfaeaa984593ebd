"""Hold requests while the application's stateful checks run in the application thread.

Requests that pass are submitted. A failed check may only mean that this member has not yet executed a command that the
client has seen. The member therefore waits for a read index, as for a linearizable read, and checks again.
"""

from collections.abc import Callable, Hashable, Sequence
from functools import partial
from itertools import islice

import msgspec

from bftkit.app.execution.requests import CHECK_TOO_SLOW, Reason
from bftkit.core.fair_share import fair_choice
from bftkit.replication.member.context import TurnContext
from bftkit.replication.member.effects import Checked, RunChecks
from bftkit.replication.member.reads import Read, Readers

CONNECTIONS_PER_JOB = 16
"""Maximum number of connections whose requests are checked in one call to the application thread."""


class _Held(msgspec.Struct):
    """Consecutive requests from one connection that are being checked."""

    connection: Hashable
    holder: bytes
    requests: Sequence[bytes]
    then: Callable[[Sequence[Reason | None]], None]
    refusals: Sequence[Reason | None] = ()
    """The results of the first round of checks, or an empty sequence while that round is running."""


class Checks:
    """Schedules the application's checks, with at most one group of requests in flight per connection."""

    def __init__(self, context: TurnContext, reads: Readers | None) -> None:
        """Create an empty queue of checks.

        If `reads` is None, as it is on an observer, failed checks are not retried.
        """
        self._context = context
        self._reads = reads
        self._served_last = b""
        self._held: dict[Hashable, _Held] = {}
        self._due: dict[Hashable, None] = {}
        self._running: list[tuple[Hashable, int]] = []
        """The connections in the current `RunChecks`, each with its number of requests."""

    def add(
        self,
        connection: Hashable,
        holder: bytes,
        requests: Sequence[bytes],
        then: Callable[[Sequence[Reason | None]], None],
    ) -> None:
        """Queue a connection's requests for the application's checks.

        Unless the connection closes first, the `then` callback receives a refusal or None for each request.
        """
        self._held[connection] = _Held(connection, holder, requests, then)
        self._due[connection] = None
        self._run_next()

    def drop(self, connection: Hashable) -> None:
        """Discard the requests from a closed connection."""
        self._held.pop(connection, None)
        self._due.pop(connection, None)

    def _run_next(self) -> None:
        if self._running or not self._due:
            return
        requests: list[bytes] = []
        for held in fair_choice([self._held[each] for each in self._due], CONNECTIONS_PER_JOB, self._served_last):
            del self._due[held.connection]
            requests += held.requests
            self._running.append((held.connection, len(held.requests)))
            self._served_last = held.holder
        self._context.effects.append(RunChecks(requests))

    def on_checked(self, result: Checked) -> None:
        """Deliver the results of `RunChecks`, or schedule a retry on an up-to-date state."""
        running, self._running, results = self._running, [], iter(result.refusals)
        for connection, count in running:
            held, refusals = self._held.get(connection), list(islice(results, count))
            if held is None:
                continue
            is_final = all(each in (None, CHECK_TOO_SLOW) for each in refusals)
            if held.refusals or is_final or self._reads is None:
                self._held.pop(connection).then(refusals)
            else:
                held.refusals = refusals
                self._reads.add(Read(None, held.holder, then=partial(self._on_recent, connection)))
        self._run_next()

    def _on_recent(self, connection: Hashable, problem: Reason | None) -> None:
        """Retry the checks now that the state is up to date, unless the read index failed with `problem`."""
        held = self._held.get(connection)
        if held is None:
            return
        if problem is None:
            self._due[connection] = None
            self._run_next()
        else:
            # If the engine has no read index, order the commands anyway and let their execution decide.
            instead = problem if problem.is_temporary else None
            self._held.pop(connection).then([None if refusal is None else instead for refusal in held.refusals])
