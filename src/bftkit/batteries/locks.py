"""Locks with leases and fencing tokens. `bftkit.batteries.lock` holds one around a block of code."""

from datetime import datetime

import msgspec

from bftkit import Replicated, Table, command, next_number, now, query, schedule, unschedule
from bftkit.batteries.ttl import end_of


class Lease(msgspec.Struct, frozen=True):
    """The right to a lock for some time."""

    holder: str
    token: int
    """The fencing token: higher than that of every earlier lease of its lock. A renewal keeps it."""
    until: datetime
    """Its end, in the agreed time. Judge a lease by this: `now()` may have been old when the lease was granted."""


class Locks(Replicated):
    """Locks by name. The clients trust each other: each may renew or release any lease."""

    leases: Table[str, Lease]
    timers: Table[str, int]
    """The scheduled command that removes each lease."""
    last_token: int = 0

    @command(shard_by="name")
    def acquire(self, name: str, holder: str, ttl: float) -> Lease | None:
        """Take a lock for `ttl` seconds; return None if another holder has it. The same holder renews its lease."""
        until, lease = end_of(ttl), self.lease(name)
        if lease is not None:
            return self.renew(name, lease.token, ttl) if lease.holder == holder else None
        self.last_token = next_number(self.last_token)
        return self._grant(name, Lease(holder, self.last_token, until))

    @command(shard_by="name")
    def renew(self, name: str, token: int, ttl: float) -> Lease | None:
        """Make the lease with a token last at least `ttl` seconds from now; return None if it has ended."""
        until, lease = end_of(ttl), self.lease(name)
        if lease is None or lease.token != token:
            return None
        # The holder relies on each end that it was told.
        return self._grant(name, Lease(lease.holder, token, max(lease.until, until)))

    @command(shard_by="name")
    def release(self, name: str, token: int) -> bool:
        """End the lease with a token; return False if it has ended already."""
        lease = self.lease(name)
        if lease is None or lease.token != token:
            return False
        self.expire_lease(name)
        return True

    @command(internal=True, shard_by="name")
    def expire_lease(self, name: str) -> None:
        """Remove the lease of a lock. In an idle cluster, this is also what moves the time that queries see."""
        if name in self.leases:
            del self.leases[name]
            unschedule(self.timers.pop(name))

    @query(shard_by="name")
    def lease(self, name: str) -> Lease | None:
        """Return the lease of a lock, or None if it is free."""
        lease = self.leases.get(name)
        # A block runs a bounded number of scheduled commands, so a row may outlast its time.
        return lease if lease is not None and now() < lease.until else None

    def _grant(self, name: str, lease: Lease) -> Lease:
        self.expire_lease(name)
        self.leases[name] = lease
        self.timers[name] = schedule(lease.until, Locks.expire_lease, name)
        return lease
