"""Locks with leases and fencing tokens.

Use `bftkit.batteries.lock` to hold a lock around a block of code.
"""

from datetime import datetime
from typing import ClassVar

import msgspec

from bftkit import Replicated, Table, command, next_number, now, query, schedule, unschedule
from bftkit.batteries.ttl import end_of


class Lease(msgspec.Struct, frozen=True):
    """Time-limited ownership of a lock."""

    holder: str
    token: int
    """The fencing token, which is higher than that of any earlier lease on the same lock.

    Renewing a lease does not change its token.
    """
    until: datetime
    """The expiry, in agreed time.

    Rely on this rather than the TTL: `now()` may have lagged at the time of the grant.
    """


class Locks(Replicated):
    """Named locks for clients that trust each other.

    Any client may renew or release any lease.
    """

    leases: Table[str, Lease]
    timers: Table[str, int]
    """The ID of each lease's expiry timer, by lock name."""
    last_token: int = 0

    __bftkit_placement__: ClassVar[dict[str, str]] = {
        "leases": "key",
        **dict.fromkeys(("timers", "last_token", "expire_lease()"), "rebuilt"),
    }

    @command(shard_by="name")
    def acquire(self, name: str, holder: str, ttl: float) -> Lease | None:
        """Acquire a lock, or renew the lease if `holder` already owns it.

        Args:
            name: The lock name.
            holder: A string that uniquely identifies the owner.
            ttl: The lease duration, in seconds.

        Returns:
            The lease, or None if another holder owns the lock.

        Raises:
            Rejected: `ttl` is out of range.
        """
        until, lease = end_of(ttl), self.lease(name)
        if lease is not None:
            return self.renew(name, lease.token, ttl) if lease.holder == holder else None
        self.last_token = next_number(self.last_token)
        return self._grant(name, Lease(holder, self.last_token, until))

    @command(shard_by="name")
    def renew(self, name: str, token: int, ttl: float) -> Lease | None:
        """Extend a lease.

        Args:
            name: The lock name.
            token: The lease's fencing token.
            ttl: The minimum remaining duration, in seconds.

        Returns:
            The renewed lease, or None if it has expired or was released.

        Raises:
            Rejected: `ttl` is out of range.
        """
        until, lease = end_of(ttl), self.lease(name)
        if lease is None or lease.token != token:
            return None
        # Never shorten a lease: the holder may rely on any expiry time that it has received.
        return self._grant(name, Lease(lease.holder, token, max(lease.until, until)))

    @command(shard_by="name")
    def release(self, name: str, token: int) -> bool:
        """Release a lock.

        Args:
            name: The lock name.
            token: The lease's fencing token.

        Returns:
            True if the lease was released, or False if it had already ended.
        """
        lease = self.lease(name)
        if lease is None or lease.token != token:
            return False
        self.expire_lease(name)
        return True

    @command(internal=True, shard_by="name")
    def expire_lease(self, name: str) -> None:
        """Remove a lock's lease.

        In an idle cluster, this timer also advances the time that queries see.

        Args:
            name: The lock name.
        """
        if name in self.leases:
            del self.leases[name]
            unschedule(self.timers.pop(name))

    @query(shard_by="name")
    def lease(self, name: str) -> Lease | None:
        """Look up a lock's current lease.

        Args:
            name: The lock name.

        Returns:
            The lease, or None if the lock is free.
        """
        lease = self.leases.get(name)
        # A block runs a bounded number of scheduled commands, so a row may remain after it expires.
        return lease if lease is not None and now() < lease.until else None

    def __bftkit_move__(self, name: str, lease: Lease) -> str:
        """Store a lease that is imported into another number of groups.

        The new generation keeps later tokens above those of leases that have ended.
        """
        self.last_token = max(self.last_token, self._grant(name, lease).token)
        return name

    def _grant(self, name: str, lease: Lease) -> Lease:
        self.expire_lease(name)
        self.leases[name] = lease
        self.timers[name] = schedule(lease.until, Locks.expire_lease, name)
        return lease
