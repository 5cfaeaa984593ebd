"""Choose the members that a read is sent to first.

The choice affects only latency and cost: the rules for accepting an answer are the same for any members. This module
performs no I/O, and all times are in milliseconds.
"""

from collections.abc import Iterable

PROMPT_MS = 20
"""A delay that is too short to justify asking other members."""

COMPARE_MS = 2_000
"""Interval at which a client that keeps reading finds out which members answer first."""

CAUTION_FACTOR = 20
"""How long all members are asked after a read has needed a second round, as a multiple of that read's duration.

A faulty member can therefore impose second rounds for only a small share of the time.
"""


class FastestMembers:
    """The members that were the first to give matching answers when all members were last asked."""

    def __init__(self) -> None:
        self._members: frozenset[int] = frozenset()
        self._valid_from = self._valid_until = 0

    def choose(self, needed: int, unavailable: set[int], now: int) -> frozenset[int] | None:
        """Return `needed` members to ask, or None if all members should be asked."""
        is_valid = self._valid_from <= now < self._valid_until and len(self._members) == needed
        return self._members if is_valid and self._members.isdisjoint(unavailable) else None

    def record(self, members: Iterable[int], now: int) -> None:
        """Record the members whose answers completed a read that was sent to all."""
        self._members, self._valid_until = frozenset(members), now + COMPARE_MS

    def on_insufficient(self, began: int, now: int) -> None:
        """Record that the chosen members did not suffice for a read."""
        self._valid_from = max(self._valid_from, now + CAUTION_FACTOR * (now - began))


class ReadContact:
    """The member that is asked first when a single answer suffices."""

    def __init__(self, member: int) -> None:
        self.member: int = member
        self._leader: int | None = None
        self._waited_ms = self._counted_to = 0

    def follow(self, leader: int | None) -> None:
        """Move to a new leader, which gets a read index one round trip sooner than its followers."""
        if leader is not None and leader != self._leader:
            self.member = leader
        self._leader = leader

    def should_compare(self, began: int, now: int) -> bool:
        """Record a completed read, and return whether it is time to look for a faster member."""
        if now - began > PROMPT_MS or self._leader not in (None, self.member):
            self._waited_ms += now - max(began, self._counted_to)  # concurrent reads count once
            self._counted_to = now
        if self._waited_ms < COMPARE_MS:
            return False
        self._waited_ms = 0
        return True
