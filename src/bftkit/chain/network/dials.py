"""When a validator or a seed may be dialled again, and why its last dials have failed."""

import math
import random
from collections.abc import Callable, Container, Iterable, Iterator
from contextlib import contextmanager
from typing import Final, NamedTuple

import anyio

from bftkit.chain.network.handshake import HANDSHAKE_TIMEOUT_S
from bftkit.chain.protocol.health.trouble import Trouble, TroubleCode
from bftkit.errors import WireError

MIN_BACKOFF_S: Final = 0.05
"""The delay after a first dial, in seconds. It doubles with each further one."""

MAX_BACKOFF_S: Final = 2.0
"""The longest delay, in seconds, before a peer that this node needs is dialled again.

A validator that is a quorum by itself relies on it: after its start, it listens for its peers only briefly.
"""

REFUSED_BACKOFF_S: Final = 60.0
"""The longest delay, in seconds, before a full node that has a peer dials a validator that has refused it."""

FAILING_TICKS: Final = 3
"""Number of ticks for which dials must fail before the status shows that."""

REFUSALS: Final = 3
"""Number of dials in a row that a target must close before that is a refusal. A node that stops closes one too."""

type Target = bytes | str
"""What a node dials: the key of a validator, or the address of a seed or a sentry."""


class Backoff(NamedTuple):
    """The pause after a target's last dial."""

    due_at: float
    """When the target may be dialled again, which is never during a dial."""
    delay_s: float


class _Failure(NamedTuple):
    since_tick: int
    trouble: Trouble
    closed: int
    """The dials in a row that the target has closed."""


class Dials:
    """The running dials, and what the earlier ones have shown."""

    def __init__(self) -> None:
        self.backoffs: dict[Target, Backoff] = {}
        self._running: dict[anyio.CancelScope, Target] = {}
        """The dials that have not finished their handshakes."""
        self._failures: dict[Target, _Failure] = {}
        self._attempts: dict[Target, int] = {}

    def next_attempt(self, target: Target) -> int:
        """Count the dials of a target. The first number is random, which spreads the nodes over its addresses."""
        attempt = self._attempts[target] = self._attempts.get(target, random.randrange(1 << 16)) + 1
        return attempt

    def claim(self, target: Target, now: float) -> float | None:
        """Reserve a target for a dial, and return the delay that is to follow it, or None if no dial is due."""
        due_at, last_s = self.backoffs.get(target, Backoff(now, 0))
        if due_at > now:
            return None
        if now >= due_at + HANDSHAKE_TIMEOUT_S:  # a connection that has lasted resets the delay
            last_s = 0
        self.backoffs[target] = Backoff(math.inf, last_s)
        return max(2 * last_s, MIN_BACKOFF_S)

    @contextmanager
    def running(
        self, target: Target, scope: anyio.CancelScope, delay_s: float, is_optional: Callable[[], bool]
    ) -> Iterator[None]:
        """Enclose a claimed dial up to the end of its handshake, and then schedule the next one.

        A target that refuses this node is dialled only seldom if `is_optional` returns True then.
        """
        self._running[scope] = target
        longest_s = MAX_BACKOFF_S
        try:
            yield
        except ConnectionResetError, BrokenPipeError:
            if is_optional():
                longest_s = REFUSED_BACKOFF_S
            raise
        finally:
            del self._running[scope]
            delay_s = min(delay_s, longest_s)
            self.backoffs[target] = Backoff(anyio.current_time() + delay_s * random.uniform(0.5, 1), delay_s)

    def note_failure(self, target: Target, name: str, refusal: str, error: Exception, tick: int) -> None:
        """Keep for `troubles` why a dial has failed, given what it means if the target closes the connection."""
        earlier = self._failures.get(target)
        closed = 0
        if isinstance(error, ConnectionResetError | BrokenPipeError):
            closed = 1 if earlier is None else earlier.closed + 1
            code = TroubleCode.REFUSED if closed >= REFUSALS else TroubleCode.UNREACHABLE
            text = refusal if closed >= REFUSALS else "has closed the connection"
        elif isinstance(error, WireError):
            code = TroubleCode.REFUSED
            text = f"fails the handshake: {error}"
        else:
            code = TroubleCode.UNREACHABLE
            text = f"cannot be reached: {str(error) or 'timed out'}"
        key = target if isinstance(target, bytes) else None
        since_tick = tick if earlier is None else earlier.since_tick
        self._failures[target] = _Failure(since_tick, Trouble(code, f"{name} {text}", key), closed)

    def is_refused(self, target: Target) -> bool:
        """Return whether a target keeps closing this node's connections before the end of the handshake."""
        return target in self._failures and self._failures[target].closed >= REFUSALS

    def forget_failure(self, target: Target) -> None:
        """End a target's trouble."""
        self._failures.pop(target, None)

    def troubles(self, targets: Iterable[Target], tick: int) -> list[Trouble]:
        """List the trouble with those of the targets whose dials have failed for a while."""
        failures = [self._failures[target] for target in targets if target in self._failures]
        return [each.trouble for each in failures if each.since_tick + FAILING_TICKS <= tick]

    def reset(self) -> None:
        """Make every target due."""
        self.backoffs.clear()

    def keep_only(self, targets: Container[Target]) -> None:
        """Forget all other targets, and cancel their dials."""
        self.backoffs = {target: each for target, each in self.backoffs.items() if target in targets}
        self._failures = {target: each for target, each in self._failures.items() if target in self.backoffs}
        self._attempts = {target: each for target, each in self._attempts.items() if target in targets}
        for scope, target in list(self._running.items()):
            if target not in targets:
                scope.cancel()
