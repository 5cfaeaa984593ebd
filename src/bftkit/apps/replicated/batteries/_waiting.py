"""Wait for a lock or a job: the caller's side of the queues in `_waiters.py`."""

import logging
from collections.abc import Awaitable, Callable
from contextlib import aclosing
from typing import Any

import anyio

from bftkit.apps.replicated.model.calls import TypedCalls
from bftkit.errors import ClientError, NotReady, OutcomeUnknown

CLAIM_S = 5.0
"""A waiter's initial claim time, in seconds, unless its lease is shorter."""
FIRST_PAUSE_S, LONGEST_PAUSE_S = 0.02, 0.5
"""Initial and maximum backoff between attempts, in seconds."""
CLEANUP_S = 2.0
"""Timeout for giving up a lease or a place in a queue, in seconds."""
CALL_TIMEOUT_S = 10.0
"""The default timeout of a command, in seconds."""

TRANSIENT_ERRORS = (NotReady, OutcomeUnknown)
_log = logging.getLogger("bftkit")


def require_seconds(**durations: object) -> None:
    """Raise TypeError unless each named argument is a number."""
    for name, value in durations.items():
        if not isinstance(value, int | float):
            raise TypeError(f"{name} must be a number of seconds, not {value!r}")


class RepeatedCalls:
    """Submits the attempts of an idempotent command, and doubles the timeout whenever it expires.

    With a fixed timeout, a caller whose results arrive late would renew a lease or job forever without learning of it.
    """

    def __init__(self, node: TypedCalls) -> None:
        self._node = self._view = node

    async def call[T](self, method: Callable[..., T], *arguments: object) -> T:
        """Make one attempt, with the result and errors of `TypedCalls.call`."""
        sent = anyio.current_time()
        try:
            return await self._view.call(method, *arguments)
        except OutcomeUnknown:
            if (timeout := 2 * (anyio.current_time() - sent)) > CALL_TIMEOUT_S:
                self._view = self._node.within(timeout)
            raise


async def wait_for_turn[T](
    node: TypedCalls,
    attempt: Callable[[float], Awaitable[T | None]],
    is_waiting: Callable[[Any, str, str], bool],
    name: str,
    waiter: str,
    ttl: float,
) -> tuple[T, float]:
    """Join a queue, and respond to each call until an attempt succeeds.

    Args:
        node: A node or cluster.
        attempt: Submits the idempotent command that joins the queue or takes the turn, given the claim time.
        is_waiting: The query to watch between attempts.
        name: The name of the lock or job queue.
        waiter: The waiter's unique identifier.
        ttl: The lease duration, in seconds.

    Returns:
        The result of the successful attempt, and the event loop time at which that attempt began.
    """
    claim, pause, level = min(CLAIM_S, ttl), FIRST_PAUSE_S, logging.WARNING
    while True:
        sent = anyio.current_time()
        try:
            if (result := await attempt(claim)) is not None:
                return result, sent
            async with aclosing(node.watch(is_waiting, name, waiter)) as answers:
                while await anext(answers):
                    pass
            # If the next attempt comes too late, it joins again with more time, so slow waiters cannot starve.
            claim = min(2 * claim, ttl)
        except TRANSIENT_ERRORS as error:
            if isinstance(error, NotReady) and error.is_final:
                raise
            _log.log(level, "could not wait for %r, retrying: %s", name, error)
            level = logging.DEBUG
        await anyio.sleep_until(sent + pause)
        pause = min(2 * pause, LONGEST_PAUSE_S)


async def give_up[T](node: TypedCalls, method: Callable[[Any, str, T], object], name: str, owner: T) -> None:
    """Submit a command that frees a lease or a place, even if the task is cancelled.

    A failure is only logged, because leases and places also expire.
    """
    with anyio.move_on_after(CLEANUP_S, shield=True):
        try:
            await node.call(method, name, owner)
        except ClientError as error:
            _log.debug("could not give up %r, so the lease or place will expire instead: %s", name, error)
