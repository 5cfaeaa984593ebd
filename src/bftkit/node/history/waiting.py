"""Requests that a node answers when something has happened. Their time is limited, and so is their number."""

from collections import Counter
from collections.abc import Callable

import anyio
import msgspec

from bftkit.app.execution.requests import OVERLOADED, Reason
from bftkit.client.admin_messages import AdminResponse

WAIT_S = 30.0
"""How long a request waits. A client that still wants the answer repeats it, so none has to be cancelled."""
MAX_WAITING = 8_192
"""Most waiting requests of one kind in the name of one client; a long query counts once more for each KiB."""

NOTHING_NEW = Reason.unavailable("nothing has changed")


class Waiter(msgspec.Struct, eq=False):
    """One request."""

    number: int
    reply: Callable[[AdminResponse], None]
    client: bytes
    """The name in its certificate; empty for the node's own program."""
    weight: int = 1
    deadline: float = 0.0


class Waiting:
    """The waiting requests of one kind, the oldest first."""

    def __init__(self, forget: Callable[[Waiter], None]) -> None:
        """`forget` is called for each request that has ended."""
        self._forget = forget
        self._waiters: dict[Waiter, None] = {}
        self._weights = Counter[bytes]()
        self._wake = anyio.Event()

    def __len__(self) -> int:
        return len(self._waiters)

    def add(self, waiter: Waiter) -> bool:
        """Let a request wait; refuse it and return False if its client has too many."""
        if self._weights[waiter.client] + waiter.weight > MAX_WAITING:
            waiter.reply(AdminResponse(waiter.number, refusal=OVERLOADED))
            return False
        self._weights[waiter.client] += waiter.weight
        self._waiters[waiter], waiter.deadline = None, anyio.current_time() + WAIT_S
        self._wake.set()
        return True

    def answer(self, waiter: Waiter, body: bytes = b"", refusal: Reason | None = None) -> None:
        """Respond to a request, unless it has ended."""
        if waiter in self._waiters:
            del self._waiters[waiter]
            self._weights[waiter.client] -= waiter.weight
            if not self._weights[waiter.client]:
                del self._weights[waiter.client]
            self._forget(waiter)
            waiter.reply(AdminResponse(waiter.number, body, refusal=refusal))

    def refuse_all(self, reason: Reason) -> None:
        """End all requests."""
        for waiter in list(self._waiters):
            self.answer(waiter, refusal=reason)

    async def run(self) -> None:
        """End the requests whose time is over, until cancelled."""
        while True:
            if not self._waiters:
                self._wake = anyio.Event()
                await self._wake.wait()
            elif (oldest := next(iter(self._waiters))).deadline > anyio.current_time():
                await anyio.sleep_until(oldest.deadline)
            else:
                self.answer(oldest, refusal=NOTHING_NEW)
