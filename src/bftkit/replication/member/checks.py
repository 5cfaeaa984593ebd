"""Requests that wait for the checks of the application, which read the state and so run in the application's thread.

What passes the checks is submitted. A refusal may only mean that this member lags behind a command that the client has
seen. So the member then waits for a read index, as for a linearizable read, and runs the checks again.
"""

from collections.abc import Callable, Hashable, Sequence
from functools import partial
from itertools import islice

import msgspec

from bftkit.app.execution.requests import Reason
from bftkit.replication.member.context import TurnContext
from bftkit.replication.member.effects import Checked, RunChecks
from bftkit.replication.member.reads import Read, Readers

AT_ONCE = 16
"""Connections whose requests are checked by one call into the application's thread."""


class _Held(msgspec.Struct):
    """Successive requests of one connection."""

    holder: bytes
    requests: Sequence[bytes]
    then: Callable[[Sequence[Reason | None]], None]
    refusals: Sequence[Reason | None] = ()
    """The result of the first run; empty before it."""


class Checks:
    """The requests of one member that are being checked: a few for each connection, which sends no others meanwhile."""

    def __init__(self, context: TurnContext, reads: Readers | None) -> None:
        """Without `reads`, as at an observer, the first result counts."""
        self._context = context
        self._reads = reads
        self._held: dict[Hashable, _Held] = {}
        self._due: dict[Hashable, None] = {}
        self._running: list[tuple[Hashable, int]] = []
        """The connections of the `RunChecks` in progress, each with the number of its requests."""

    def add(
        self,
        connection: Hashable,
        holder: bytes,
        requests: Sequence[bytes],
        then: Callable[[Sequence[Reason | None]], None],
    ) -> None:
        """Check requests; `then` gets for each why it is refused, or None, unless the connection is dropped before."""
        self._held[connection] = _Held(holder, requests, then)
        self._due[connection] = None
        self._run_next()

    def drop(self, connection: Hashable) -> None:
        """Discard the requests of a connection that has ended."""
        self._held.pop(connection, None)
        self._due.pop(connection, None)

    def _run_next(self) -> None:
        if self._running or not self._due:
            return
        requests: list[bytes] = []
        for connection in list(islice(self._due, AT_ONCE)):
            del self._due[connection]
            requests += self._held[connection].requests
            self._running.append((connection, len(self._held[connection].requests)))
        self._context.effects.append(RunChecks(requests))

    def on_checked(self, result: Checked) -> None:
        """Take the result of `RunChecks`."""
        running, self._running, results = self._running, [], iter(result.refusals)
        for connection, count in running:
            held, refusals = self._held.get(connection), list(islice(results, count))
            if held is None:
                continue
            if held.refusals or not any(refusals) or self._reads is None:
                self._held.pop(connection).then(refusals)
            else:
                held.refusals = refusals
                self._reads.add(Read(None, held.holder, then=partial(self._on_recent, connection)))
        self._run_next()

    def _on_recent(self, connection: Hashable, problem: Reason | None) -> None:
        """Check again in a state that is recent enough; `problem` says why there is none."""
        held = self._held.get(connection)
        if held is None:
            return
        if problem is None:
            self._due[connection] = None
            self._run_next()
        else:
            # If only the log can show the recent state, the commands are ordered and decide for themselves.
            instead = problem if problem.is_temporary else None
            self._held.pop(connection).then([None if refusal is None else instead for refusal in held.refusals])
