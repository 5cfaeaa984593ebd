"""Decide whether a client may trust a member's message (decision 0099).

Replies, answers, blocks and proofs are accepted only while the client holds a lease on its latest known epoch, and only
from members that have confirmed that epoch. Until then, the gate buffers them. Requests are never delayed, so the
client collects confirmations in parallel with them.

This module performs no I/O.
"""

from collections import Counter

from bftkit.app.execution.requests import Reason
from bftkit.client.admin_messages import AdminResponse
from bftkit.core.ids import canonical
from bftkit.protocol.reconfig.lease import EpochLease

MAX_HELD_BYTES = 4 << 20
"""Buffer limit per member, in bytes.

Messages beyond the limit are dropped and requested again later.
"""

MESSAGE_BYTES = 256
"""Overhead charged for each buffered message, in bytes."""

UNCONFIRMED = Reason.unavailable("a quorum of the members has not confirmed the epoch")

Held = bytes | AdminResponse
"""A message that the epoch gate can buffer, which is an encoded reply or an admin response."""


class EpochGate:
    """A client's epoch lease, and the messages buffered until that lease is valid."""

    def __init__(self, lease: EpochLease, *, is_needed: bool) -> None:
        """Create a gate with no buffered messages.

        If `is_needed` is false, all messages pass, because the epoch cannot end or the client trusts a single node.
        """
        self.lease = lease
        self.is_needed = is_needed
        self.lagging: set[int] = set()
        """Members whose reported epoch is older than the client's.

        Their messages are dropped.
        """
        self.held: dict[int, list[Held]] = {}
        self._bytes = Counter[int]()

    def admits(self, member: int, now: int) -> bool:
        """Return whether a member's messages can currently be trusted."""
        return not self.is_needed or (member in self.lease.confirmed and self.lease.is_valid(now))

    def hold(self, member: int, message: Held) -> bool:
        """Buffer a message that cannot be trusted yet.

        Returns:
            False if the message was dropped because the member is lagging or its buffer is full.
        """
        if member in self.lagging or self._bytes[member] >= MAX_HELD_BYTES:
            return False
        self._bytes[member] += MESSAGE_BYTES + len(message if isinstance(message, bytes) else canonical(message))
        self.held.setdefault(member, []).append(message)
        return True

    def take(self, member: int) -> list[Held]:
        """Remove and return a member's buffered messages, in arrival order."""
        del self._bytes[member]
        return self.held.pop(member, [])
