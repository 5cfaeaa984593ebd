"""Admin requests of a client: send them to replicas, outside the log, and wait for enough responses."""

import secrets
from collections.abc import Callable, Container, Sequence

import anyio

from bftkit.client.admin_messages import (
    AdminOperation,
    AdminRequest,
    AdminResponse,
)
from bftkit.client.reply_quorum import has_reply_quorum
from bftkit.core.quorum import Quorum
from bftkit.errors import NotReady, Rejected

RETRY_S = 0.05
"""Pause before all replicas are queried again after they disagreed: some had executed less of the log than others."""

NEXT_REPLICA_S = 0.5
"""How long one replica may take to respond before another one is queried too."""

LAST_REPLIES_S = 0.25
"""How long at least to wait for the last replicas after a quorum has responded."""

SendQuery = Callable[[int, AdminRequest], bool]
"""Sends a request to one replica; returns False if the replica is unreachable."""


class _PendingQuery:
    """One request that waits for responses."""

    def __init__(self) -> None:
        self.missing: set[int] = set()
        """Replicas that have the request and have not responded."""
        self.responses: dict[int, AdminResponse] = {}
        self.changed = anyio.Event()

    def notify(self) -> None:
        """Wake the task that waits for responses."""
        self.changed.set()
        self.changed = anyio.Event()


class AdminQueries:
    """The admin requests of one client that wait for responses, by their number."""

    def __init__(
        self, quorum: Quorum, names: Sequence[str], unavailable: Container[int] = (), outdated: Container[int] = ()
    ) -> None:
        """No query starts at an `unavailable` replica, and `outdated` ones form no quorum; the client updates both."""
        self._unavailable = unavailable
        self._outdated = outdated
        self.quorum = quorum
        """The thresholds for replies; the client replaces them when the group changes."""
        self.names = names
        """Names of the members, by index; the client replaces them too."""
        self._pending: dict[int, _PendingQuery] = {}
        self._last_number = 0
        self._closed = False
        # Queries that need one response start at the replica that responded last; at first, at a random one.
        self._preferred = secrets.randbelow(quorum.members)

    def on_answer(self, replica: int, answer: AdminResponse) -> None:
        """Store the first response of a replica to a request; ignore further ones."""
        query = self._pending.get(answer.id)
        if query is not None and replica in query.missing:
            query.missing.discard(replica)
            query.responses[replica] = answer
            query.notify()

    def on_down(self, replica: int) -> None:
        """Stop waiting for a replica that became unreachable."""
        for query in self._pending.values():
            query.missing.discard(replica)
            query.notify()

    def discard_replies(self, replica: int) -> None:
        """Discard the responses of a replica: another member has its index now."""
        for query in self._pending.values():
            query.responses.pop(replica, None)

    def close(self) -> None:
        """End all pending requests; their callers get `NotReady` or incomplete responses."""
        self._closed = True
        for query in self._pending.values():
            query.missing.clear()
            query.notify()

    def _open(self) -> tuple[int, _PendingQuery]:
        self._last_number += 1
        query = self._pending[self._last_number] = _PendingQuery()
        return self._last_number, query

    def _send_to_all(self, operation: AdminOperation, send: SendQuery) -> tuple[int, _PendingQuery]:
        number, query = self._open()
        for replica in range(self.quorum.members):
            if send(replica, AdminRequest(number, operation)):
                query.missing.add(replica)
        return number, query

    async def ask_all(self, operation: AdminOperation, send: SendQuery, timeout: float) -> list[AdminResponse | None]:
        """Query all replicas and return their responses by index; None for each that did not respond in time.

        Once a quorum has responded, the others get three times as long as that took: one frozen replica must not delay
        what all others say.
        """
        number, query = self._send_to_all(operation, send)
        began, has_quorum = anyio.current_time(), False
        try:
            with anyio.move_on_after(timeout) as scope:
                while query.missing:
                    if not has_quorum and len(query.responses) >= self.quorum.quorum:
                        has_quorum, now = True, anyio.current_time()
                        scope.deadline = min(scope.deadline, now + max(LAST_REPLIES_S, 3 * (now - began)))
                    await query.changed.wait()
        finally:
            del self._pending[number]
        return [query.responses.get(replica) for replica in range(self.quorum.members)]

    async def quorum_reply(self, operation: AdminOperation, send: SendQuery, timeout: float) -> bytes:
        """Query all replicas until enough of them give equal answers, and return that answer.

        Raises:
            Rejected: enough replicas refuse the request.
            NotReady: there was no agreement within `timeout` seconds.
        """
        responses: dict[int, AdminResponse] = {}
        with anyio.move_on_after(timeout):
            while not self._closed:
                number, query = self._send_to_all(operation, send)
                try:
                    answer = await self._agreed(query)
                finally:
                    # If the time is over, the error message names the replicas that have responded.
                    responses = query.responses
                    del self._pending[number]
                if answer is not None:
                    return _body_of(answer)
                await anyio.sleep(RETRY_S)
        names = ", ".join(self.names[replica] for replica in sorted(responses) if replica < len(self.names))
        raise NotReady(f"{self.quorum.weak} equal answers are needed; there were answers from {names or 'no replica'}")

    async def _agreed(self, query: _PendingQuery) -> AdminResponse | None:
        """Return the first answer that enough replicas give; None once all have responded without agreement."""
        while True:
            # A replica that cannot answer yet has no opinion, so its response is not compared.
            answers = {
                replica: (response.refusal, response.body)
                for replica, response in query.responses.items()
                if response.is_final and replica not in self._outdated
            }
            for replica, answer in answers.items():
                if has_reply_quorum(answers, answer, self.quorum):
                    return query.responses[replica]
            if not query.missing:
                return None
            await query.changed.wait()

    async def first_reply(self, operation: AdminOperation, send: SendQuery, timeout: float) -> AdminResponse:
        """Return the first answer or final refusal of any replica; query one at a time, and the next when it is slow.

        Only for groups in which a single reply suffices.

        Raises:
            NotReady: no replica answered within `timeout` seconds.
        """
        number, query = self._open()
        reason, refusals = "no replica answers", 0
        in_turn = ((self._preferred + step) % self.quorum.members for step in range(self.quorum.members))
        self._preferred = min(in_turn, key=lambda replica: replica in self._unavailable)
        try:
            with anyio.move_on_after(timeout):
                while not self._closed:
                    replica = self._preferred
                    # After a round through all members, a slow replica may still be working on the request: do not
                    # repeat it.
                    if replica not in query.missing and send(replica, AdminRequest(number, operation)):
                        query.missing.add(replica)
                    # Without an open request no response can come, so try the next replica soon.
                    with anyio.move_on_after(NEXT_REPLICA_S if query.missing else RETRY_S):
                        while not query.responses:
                            await query.changed.wait()
                    for response in query.responses.values():
                        if response.refusal is None or response.is_final:
                            return response
                        reason = response.refusal.text or reason
                    refusals += len(query.responses)
                    if query.responses and refusals % self.quorum.members == 0:
                        # Every reachable replica has refused, and would do so again at once.
                        await anyio.sleep(RETRY_S)
                    query.responses.clear()
                    self._preferred = (replica + 1) % self.quorum.members
        finally:
            del self._pending[number]
        raise NotReady(f"no answer in time: {reason}")


def _body_of(response: AdminResponse) -> bytes:
    """Return the answer; raise `Rejected` if the response is a refusal."""
    if response.refusal is not None:
        raise Rejected(response.refusal.text)
    return response.body
