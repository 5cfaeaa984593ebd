"""Long-poll requests, which a node answers when something changes.

Both the number of pending requests and their waiting time are limited.
"""

from collections.abc import Callable, Hashable

import anyio
import msgspec

from bftkit.app.execution.requests import OVERLOADED, Reason
from bftkit.client.admin_messages import AdminResponse
from bftkit.core.fair_share import Usage

WAIT_S = 30.0
"""Timeout for a long-poll request, in seconds.

A client that is still interested repeats its request.
"""
MAX_WAITING = 8_192
"""Maximum number of pending requests of one kind per client.

Each KiB of a query counts as an extra request. All clients of one authority may have twice as many.
"""

NOTHING_NEW = Reason.unavailable("nothing has changed")


class Waiter(msgspec.Struct, eq=False):
    """A pending long-poll request."""

    number: int
    reply: Callable[[AdminResponse], None]
    holder: bytes
    """The name in the client's certificate, or empty for the embedding program."""
    asker: Hashable = None
    """The client's connection, or None for the embedding program."""
    weight: int = 1
    deadline: float = 0.0
    run_us: int = 0
    """The total duration of the runs of a watched query, in microseconds."""


class Waiting:
    """The pending long-poll requests of one kind, oldest first."""

    def __init__(
        self, forget: Callable[[Waiter], None], may_have_news: Callable[[Waiter], bool] = lambda _: False
    ) -> None:
        """Initialize the queue.

        `forget` is called whenever a pending request is answered or refused. A request that expires while
        `may_have_news` is true gets an empty answer instead of a refusal, so that its client looks for itself.
        """
        self._forget, self._may_have_news = forget, may_have_news
        self._waiters: dict[Waiter, None] = {}
        self._by_asker: dict[Hashable, dict[int, Waiter]] = {}
        """The latest pending request with each id, by connection."""
        self._usage = Usage()
        self._wake = anyio.Event()

    def __len__(self) -> int:
        return len(self._waiters)

    def add(self, waiter: Waiter) -> bool:
        """Add a long-poll request and return whether it was accepted.

        The request is refused if the client already has too many pending requests.
        """
        if not self._usage.has_room(waiter.holder, 2 * MAX_WAITING, waiter.weight):
            waiter.reply(AdminResponse(waiter.number, refusal=OVERLOADED))
            return False
        self._usage.add(waiter.holder, waiter.weight)
        self._waiters[waiter], waiter.deadline = None, anyio.current_time() + WAIT_S
        self._by_asker.setdefault(waiter.asker, {})[waiter.number] = waiter
        self._wake.set()
        return True

    def answer(self, waiter: Waiter, body: bytes = b"", refusal: Reason | None = None) -> None:
        """Respond to a request if it is still pending."""
        if waiter in self._waiters:
            del self._waiters[waiter]
            self._usage.add(waiter.holder, -waiter.weight)
            if (own := self._by_asker.get(waiter.asker, {})).get(waiter.number) is waiter:
                del own[waiter.number]
            self._forget(waiter)
            waiter.reply(AdminResponse(waiter.number, body, refusal=refusal, run_us=waiter.run_us))

    def cancel(self, asker: Hashable, number: int) -> None:
        """Release one request of a connection, if it is still pending."""
        if (waiter := self._by_asker.get(asker, {}).get(number)) is not None:
            self.answer(waiter, refusal=NOTHING_NEW)

    def disconnect(self, asker: Hashable) -> None:
        """Release the requests of a closed connection."""
        for waiter in self._by_asker.pop(asker, {}).values():
            self.answer(waiter, refusal=NOTHING_NEW)

    def refuse_all(self, reason: Reason) -> None:
        """Refuse all pending requests."""
        for waiter in list(self._waiters):
            self.answer(waiter, refusal=reason)

    async def run(self) -> None:
        """Expire requests that reach their deadline, until cancelled."""
        while True:
            if not self._waiters:
                self._wake = anyio.Event()
                await self._wake.wait()
            elif (oldest := next(iter(self._waiters))).deadline > anyio.current_time():
                await anyio.sleep_until(oldest.deadline)
            else:
                self.answer(oldest, refusal=None if self._may_have_news(oldest) else NOTHING_NEW)
