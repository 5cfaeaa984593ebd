"""The one place at which a client decides whether a member's word counts (decision 0099). Sans-I/O.

Replies, answers, blocks and proofs pass only while the client has a lease for its newest known epoch, and only from a
member that has confirmed that epoch. Until then they are held. The client sends its requests at once in any case, so
the confirmations travel in parallel with them.
"""

from collections import Counter

from bftkit.app.execution.requests import Reason
from bftkit.client.admin_messages import AdminResponse
from bftkit.core.ids import canonical
from bftkit.protocol.reconfig.lease import EpochLease

MAX_HELD_BYTES = 4 << 20
"""Held bytes of one member from which on its further messages are dropped, and requested again later."""

MESSAGE_BYTES = 256
"""What a held message counts in addition to its length."""

UNCONFIRMED = Reason.unavailable("a quorum of the members has not confirmed the epoch")

Held = bytes | AdminResponse
"""An encoded reply, or a response."""


class EpochGate:
    """The lease of one client, and the messages that wait for it."""

    def __init__(self, lease: EpochLease, *, is_needed: bool) -> None:
        """Without `is_needed` all messages pass: the epoch cannot end, or the client trusts one node anyway."""
        self.lease = lease
        self.is_needed = is_needed
        self.lagging: set[int] = set()
        """Members that have reported an earlier epoch. Their messages are dropped."""
        self.held: dict[int, list[Held]] = {}
        self._bytes = Counter[int]()

    def admits(self, member: int, now: int) -> bool:
        """Return whether a message of a member counts now."""
        return not self.is_needed or (member in self.lease.confirmed and self.lease.is_valid(now))

    def hold(self, member: int, message: Held) -> bool:
        """Keep a message that does not count yet; return False if it is dropped instead."""
        if member in self.lagging or self._bytes[member] >= MAX_HELD_BYTES:
            return False
        self._bytes[member] += MESSAGE_BYTES + len(message if isinstance(message, bytes) else canonical(message))
        self.held.setdefault(member, []).append(message)
        return True

    def take(self, member: int) -> list[Held]:
        """Remove and return the held messages of a member, in the order of their arrival."""
        del self._bytes[member]
        return self.held.pop(member, [])
