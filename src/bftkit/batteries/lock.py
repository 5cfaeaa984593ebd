"""A distributed lock that uses a `Locks` lease to run a block of code on one machine at a time."""

import logging
import secrets
from collections.abc import AsyncIterator
from contextlib import AbstractAsyncContextManager, aclosing, asynccontextmanager
from types import TracebackType

import anyio

from bftkit import BftkitError, Clock, NotReady, OutcomeUnknown, Overloaded, Subscriptions, SystemClock, TypedCalls
from bftkit.batteries.locks import Lease, Locks
from bftkit.batteries.ttl import MAX_TTL_S

FIRST_PAUSE_S, LONGEST_PAUSE_S = 0.02, 0.5
"""Initial and maximum backoff between attempts to acquire a lock, in seconds."""
MAX_EXPIRY_WAIT_S = 8.0
"""Maximum time to wait for an unusably short lease to expire before releasing it, in seconds."""
RELEASE_S = 2.0
"""Timeout for releasing a lock, in seconds.

If the release fails, the lease expires on its own.
"""

_TRANSIENT_ERRORS = (NotReady, OutcomeUnknown, Overloaded)
_log = logging.getLogger("bftkit")


class LockLost(BftkitError):
    """The lease of a `Lock` was lost before the protected block finished."""


class Lock:
    """Holds a lock around a block of code.

    The application must be `Locks`, or have it as a part.

    ::

        async with Lock(client, "leader", ttl=10) as lease:
            await write_the_report(fence=lease.token)

    Entering waits indefinitely until the cluster answers and the lock is free; cancel it to give up. The lease lasts
    `ttl` seconds, and is renewed while the block runs. If that fails, the block is cancelled `margin` seconds before
    the end of the lease, and `LockLost` is raised.

    No two blocks overlap if this machine's clock is less than `margin` behind the members' clocks, and the block ends
    when it is cancelled. A suspended process cannot notice that its lease has expired, so pass `lease.token` to the
    protected resource as a fencing token.
    """

    def __init__(
        self, client: TypedCalls, name: str, *, ttl: float = 10.0, margin: float = 0.5, clock: Clock | None = None
    ) -> None:
        """Create the lock without acquiring it.

        Args:
            client: A client, node or cluster.
            name: The lock name.
            ttl: The lease duration, in seconds.
            margin: How many seconds before the lease expires to cancel the block.
            clock: The source of wall-clock time. Defaults to the system clock.

        Raises:
            ValueError: `ttl` is out of range or less than twice `margin`, or `margin` is negative.
        """
        if not 0 < ttl <= MAX_TTL_S:
            raise ValueError(f"ttl must be positive and at most {MAX_TTL_S:,} s, got {ttl}")
        if not 0 <= 2 * margin <= ttl:
            raise ValueError(f"margin must be between 0 and half of ttl ({ttl / 2:g} s), got {margin}")
        self._client = client
        self._name = name
        self._ttl = ttl
        self._margin = margin
        self._clock = clock or SystemClock()
        self._entered: AbstractAsyncContextManager[Lease] | None = None

    async def __aenter__(self) -> Lease:
        """Wait for the lock and return the initial lease.

        Raises:
            Rejected: The application does not include `Locks`, or the cluster has no agreed time.
            NotReady: The client is closed.
        """
        if self._entered is not None:
            raise RuntimeError("this Lock is in use: create a new one for each `async with`")
        self._entered = self._hold()
        try:
            return await self._entered.__aenter__()
        except BaseException:
            self._entered = None
            raise

    async def __aexit__(
        self, kind: type[BaseException] | None, error: BaseException | None, traceback: TracebackType | None
    ) -> bool | None:
        """Release the lock.

        Raises:
            LockLost: The lease was lost before the protected block finished.
        """
        entered, self._entered = self._entered, None
        return None if entered is None else await entered.__aexit__(kind, error, traceback)

    @asynccontextmanager
    async def _hold(self) -> AsyncIterator[Lease]:
        lease, deadline = await self._acquire()
        block, failure, is_lost = anyio.CancelScope(deadline=deadline), None, False
        try:
            async with anyio.create_task_group() as tasks:
                tasks.start_soon(self._renew, lease.token, block)
                with block:
                    yield lease
                is_lost = block.cancel_called or anyio.current_time() >= block.deadline
                tasks.cancel_scope.cancel()
        except BaseExceptionGroup as group:
            if len(group.exceptions) > 1:
                raise
            failure = group.exceptions[0]  # unwrap: the caller does not expect an exception group
        finally:
            await self._release(lease.token)
        if failure is not None:
            raise failure
        if is_lost:
            raise LockLost(f"lock {self._name!r} lost: lease {lease.token} could not be renewed in time")

    async def _acquire(self) -> tuple[Lease, float]:
        """Acquire a lease that lasts long enough to be renewed, and return it with its deadline."""
        # A new holder gets a new token, so a release that is still in flight cannot end its lease.
        holder, pause = secrets.token_hex(16), FIRST_PAUSE_S
        level, timeout = logging.WARNING, LONGEST_PAUSE_S
        while True:
            try:
                lease = await self._look(holder)
                if lease is None or lease.holder == holder:
                    sent = anyio.current_time()
                    lease = await self._client.call(Locks.acquire, self._name, holder, self._ttl)
                    if lease is not None:
                        deadline = self._deadline(lease, sent)
                        if deadline - anyio.current_time() > self._ttl / 8:
                            return lease, deadline
                        _log.warning(
                            "the lease of %r ends too soon, at %s: compare the clocks", self._name, lease.until
                        )
                        await self._give_back(lease, timeout)
                        holder, pause = secrets.token_hex(16), FIRST_PAUSE_S
                        timeout = min(2 * timeout, MAX_EXPIRY_WAIT_S)
            except _TRANSIENT_ERRORS as error:
                if isinstance(error, NotReady) and error.is_final:
                    raise
                _log.log(level, "could not acquire the lock %r, retrying: %s", self._name, error)
                level = logging.DEBUG
            await anyio.sleep(pause)
            pause = min(2 * pause, LONGEST_PAUSE_S)

    async def _give_back(self, lease: Lease, timeout: float) -> None:
        """Wait up to `timeout` seconds for an unusably short lease to expire, and release it if it does not."""
        # If the agreed time is stale, the lease's timer makes a member advance it. Releasing would cancel the timer.
        with anyio.move_on_after(timeout):
            while await self._client.call(Locks.lease, self._name) == lease:  # no event signals expiry
                await anyio.sleep(timeout / 16)
            return
        # This machine's clock seems to be ahead, so other holders need their turn.
        await self._release(lease.token)
        await anyio.sleep(timeout)

    async def _look(self, holder: str) -> Lease | None:
        """Return the current lease.

        If the client supports watches, first wait until no other holder has the lock.
        """
        if not isinstance(self._client, Subscriptions):
            return await self._client.call(Locks.lease, self._name)
        async with aclosing(self._client.watch(Locks.lease, self._name)) as leases:
            while (lease := await anext(leases)) is not None and lease.holder != holder:
                pass
        return lease

    async def _renew(self, token: int, block: anyio.CancelScope) -> None:
        """Keep renewing the lease, and cancel `block` if the lease is lost.

        Each renewal starts after a third of the remaining lease time has passed.
        """
        while True:
            await anyio.sleep(max(FIRST_PAUSE_S, (block.deadline - anyio.current_time()) / 3))
            if block.cancel_called:
                return
            sent = anyio.current_time()
            try:
                lease = await self._client.call(Locks.renew, self._name, token, self._ttl)
            except _TRANSIENT_ERRORS as error:
                _log.debug("could not renew the lock %r, retrying: %s", self._name, error)
                continue
            if lease is None:
                block.cancel()
            else:
                block.deadline = self._deadline(lease, sent)

    def _deadline(self, lease: Lease, sent: float) -> float:
        """Return the event loop time until which a lease is safe to use.

        `sent` is the event loop time at which the lease was requested.

        """
        # The agreed time may lag behind real time, so a lease may already have expired when it arrives.
        by_date = anyio.current_time() + (lease.until - self._clock.wall_time()).total_seconds()
        # A slow local clock must not extend the lease either.
        return min(by_date, sent + self._ttl) - self._margin

    async def _release(self, token: int) -> None:
        with anyio.move_on_after(RELEASE_S, shield=True):
            try:
                await self._client.call(Locks.release, self._name, token)
            except _TRANSIENT_ERRORS as error:
                _log.debug("could not release the lock %r, so its lease will expire instead: %s", self._name, error)
