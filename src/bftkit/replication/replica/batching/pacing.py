"""Decide when a batch closes although it is not full (decision 0122).

The *load* is the number of requests that are queued or in flight. A batch closes as soon as it holds three quarters of
the load, so one or two callers never wait, and many callers share a decision. A smaller batch closes after a timeout,
so that on long links no request waits for the decision of an earlier batch.

In a *closed loop*, requests come from the callers that were just answered. Waiting cannot increase such a load, so a
batch waits for nearly all of it.
"""

from bftkit.app.execution.requests import SessionId

MAX_GATHER_MS = 50
"""Maximum time for which a batch waits for more requests, at one millisecond for each request of the load."""


class BatchPacer:
    """Computes the closing time of a member's next batch from the progress of its earlier batches."""

    def __init__(self) -> None:
        self._recent_load = 0
        """The load before the last decision, whose callers are likely to send their next requests soon."""
        self._answered: set[SessionId | None] = set()
        """The sessions of the last decided batch that have not sent another request yet."""
        self._returned = 0
        """The number of queued requests that came from such sessions."""
        self._gathering_since = self._closed_at = self._decided_at = self._decision_ms = 0

    def closes_at(self, queued: int, in_flight: int, slots: int) -> int:
        """Return the time from which a batch of the `queued` requests may close, or 0 if it need not wait.

        `in_flight` is the number of requests in undecided batches, and `slots` is `Limits.open_batches`.
        """
        # Waiting for the whole load would let batches grow steadily if requests arrive regardless of replies.
        load = max(self._recent_load, queued + in_flight)
        is_closed_loop = 2 * self._returned > queued
        if queued >= (15 * load // 16 if is_closed_loop else 3 * load // 4):
            return 0
        gathered_at = self._gathering_since + min(load, MAX_GATHER_MS)
        # Batches that leave together would use up the slots, and later requests would wait for a whole decision.
        # A third of the slots is kept for decisions that take longer than the last one.
        spacing_ms = 3 * self._decision_ms // (2 * slots)
        return max(gathered_at, self._closed_at + spacing_ms) if in_flight else gathered_at

    def on_request(self, now: int, session: SessionId | None, *, is_first: bool) -> None:
        """Record a new request. The first request of a batch starts its timeout."""
        if is_first:
            self._gathering_since = now
            if now > self._decided_at + self._decision_ms + MAX_GATHER_MS:
                self._recent_load = 0
        if session in self._answered:
            self._answered.remove(session)
            self._returned += 1

    def on_closed(self, now: int) -> None:
        """Record that a batch has closed."""
        self._gathering_since = self._closed_at = now
        self._returned = 0

    def on_decided(self, now: int, closed_at: int, load: int, sessions: set[SessionId | None]) -> None:
        """Record the decision of a batch, whose requests `load` still includes."""
        self._recent_load, self._decided_at, self._decision_ms = load, now, now - closed_at
        self._answered = sessions
