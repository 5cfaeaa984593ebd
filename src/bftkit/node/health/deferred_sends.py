"""Messages that leave later, so that a member which catches up does not slow the group down.

Every protocol survives late messages, so nothing here concerns safety.
"""

from collections import deque
from collections.abc import Callable
from typing import Any, get_args

import anyio

from bftkit.core.engine import EngineSpec
from bftkit.core.statement import SignedMessage

VOTE_DELAY_S = 0.15
"""Delay of the votes of a member that catches up: longer than the others need for a quorum, shorter than the delay of
a retransmission."""

PORTION_BYTES = 524_288
"""Bytes of old batch bodies that are read and sent before the event loop does other work."""
PAUSE_S = 0.005
"""Pause after such a portion."""

MOST_BODIES = 8_192
"""Bodies that wait for one member. Further requests are dropped: it repeats them."""

Sending = Callable[[], None]
"""Hands one message to the transport."""


def is_vote(spec: EngineSpec, message: Any) -> bool:
    """Return whether a message is a signed one of the engine, and no proposal."""
    kind = type(message)
    return isinstance(message, SignedMessage) and kind not in spec.proposals and kind in get_args(spec.messages)


class DeferredSends:
    """Delays votes, and spreads over time the old bodies that lagging members fetch."""

    def __init__(self, flush: Callable[[], None]) -> None:
        """`flush` writes what the transport was handed."""
        self._flush = flush
        self.delays_votes = False
        """Whether votes should go through `delay`. An engine that chooses leaders among the prompt voters then passes
        this member over, and still gets its votes if it needs them."""
        self._votes: deque[tuple[float, Sending]] = deque()
        self._bodies: dict[str, dict[bytes, tuple[int, Sending]]] = {}
        """For each member the waiting bodies by digest, each with its size; the member whose turn it is comes first."""
        self._sent_bytes = 0
        """Bytes of bodies since the last pause."""
        self._has_work = anyio.Event()

    def delay(self, sending: Sending) -> None:
        """Send a vote after `VOTE_DELAY_S`, or as soon as `delays_votes` is false."""
        self._votes.append((anyio.current_time() + VOTE_DELAY_S, sending))
        self._has_work.set()

    def pace(self, peer: str, digest: bytes, size: int, sending: Sending) -> None:
        """Send a body now if the present portion has room, else in its turn."""
        if not self._bodies and self._sent_bytes < PORTION_BYTES:
            self._sent_bytes += size
            sending()
            return
        waiting = self._bodies.setdefault(peer, {})
        if len(waiting) < MOST_BODIES:
            waiting.setdefault(digest, (size, sending))
        self._has_work.set()

    async def run(self) -> None:
        """Send the waiting messages until cancelled."""
        while True:
            if not self._votes and not self._bodies:
                self._has_work = anyio.Event()
                await self._has_work.wait()
            await anyio.sleep(PAUSE_S)
            while self._votes and (not self.delays_votes or self._votes[0][0] <= anyio.current_time()):
                self._votes.popleft()[1]()
            self._send_portion()
            self._flush()

    def _send_portion(self) -> None:
        self._sent_bytes = 0
        while self._bodies and self._sent_bytes < PORTION_BYTES:
            peer = next(iter(self._bodies))
            waiting = self._bodies.pop(peer)
            size, sending = waiting.pop(next(iter(waiting)))
            if waiting:
                self._bodies[peer] = waiting
            self._sent_bytes += size
            sending()
