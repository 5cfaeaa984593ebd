"""Retry delays, backoff and replica selection for client sessions."""

from collections import deque
from collections.abc import Callable, Container, Iterable, Sequence

import msgspec

from bftkit.app.execution.requests import Busy, Reason, RefusalCode
from bftkit.core.batch import MAX_ENVELOPE_COMMANDS
from bftkit.core.epoch import Limits
from bftkit.core.quorum import Quorum
from bftkit.errors import ClientError, NotReady, Overloaded

ENVELOPE_BYTES = 256
"""Upper bound on the size of an envelope excluding its commands, in bytes."""
COMMAND_HEADER_BYTES = 5
"""Upper bound on the size of a command's length prefix, in bytes."""

AVOIDED_MS = 60_000
"""How long a client avoids a replica that left a request unanswered."""
AVOIDED_AT_OPENING_MS = 5_000
"""How long a client avoids a replica that left an `OpenSession` request unanswered.

That request has a short timeout, which even a correct replica may miss.
"""

PROMPT_MS = 20
"""Latency at or below which a replica is never considered slow."""
SWITCH_FACTOR = 3
"""Minimum speedup over a session's current replica that justifies switching replicas."""
RETURN_FACTOR = 2
"""Latency factor within which a session returns to its configured contact replica.

The session returns if the contact's latency is at most this multiple of the current replica's latency.
"""
SAMPLES = 5
"""Number of consecutive requests over which a replica's median latency is measured."""
FIRST_TRIAL_MS = 1_000
"""Initial delay before a session probes another replica's latency, in milliseconds.

The delay doubles after each trial, up to `AVOIDED_MS`.
"""

_MAX_DOUBLINGS = 16
"""Maximum backoff exponent in `reopening_pause_ms`.

Any practical policy reaches its maximum delay with fewer doublings.
"""


class SessionPolicy(msgspec.Struct, frozen=True, kw_only=True):
    """Limits and retry delays of a client session.

    Clients of the same group may use different policies.
    """

    run_commands: int = 256
    """Maximum number of commands per envelope, capped at 4,096."""
    run_bytes: int = 262_144
    """Maximum total size of the commands in an envelope, in bytes.

    A larger command is sent alone.
    """
    window: int = 65_536
    """Maximum number of unacknowledged sequence numbers, capped at the group's `session_window`."""
    retry_after_ms: int = 2_000
    """Minimum delay before an unanswered request is retransmitted to all replicas.

    The delay doubles with each retry.
    """
    open_retry_ms: int = 250
    """Initial retransmission delay for the request that opens the session."""
    longest_retry_ms: int = 10_000
    """Maximum retransmission delay."""
    confirm_after_ms: int = 10_000
    """Idle time after which the client confirms that the session still exists before signing another command.

    A session that was evicted more recently is expected to still have its tombstone.
    """

    def fitting(self, limits: Limits) -> "SessionPolicy":
        """Clamp this policy so that an envelope fits into a batch and into the session window.

        Args:
            limits: The group's limits.

        Returns:
            The adjusted copy.
        """
        window = min(self.window, limits.session_window)
        commands = min(self.run_commands, window, MAX_ENVELOPE_COMMANDS)
        room = max(1, limits.max_batch_bytes - ENVELOPE_BYTES - COMMAND_HEADER_BYTES * commands)
        return msgspec.structs.replace(self, run_commands=commands, run_bytes=min(self.run_bytes, room), window=window)


class RetransmissionTimer:
    """Estimates how long to wait for a reply before retransmitting a request (RFC 6298 §2).

    A retransmission goes to all replicas, each of which submits the request for ordering. With a fixed delay, a briefly
    slow cluster would order the same requests several times and therefore stay slow.
    """

    def __init__(self, policy: SessionPolicy) -> None:
        self._policy = policy
        self._smoothed_ms = self._variation_ms = 0.0

    def record_latency(self, latency_ms: int) -> None:
        """Record the time from a request's first transmission to its outcome."""
        # Latency is measured from the first transmission, even for retransmitted requests. RFC 6298 §3 excludes those
        # because TCP cannot know which transmission was acknowledged. Here the result is an upper bound, which is safe.
        if not self._smoothed_ms:
            self._smoothed_ms, self._variation_ms = latency_ms, latency_ms / 2
            return
        # RFC 6298 §2.3: the variation first, as it needs the previous mean.
        self._variation_ms += (abs(latency_ms - self._smoothed_ms) - self._variation_ms) / 4
        self._smoothed_ms += (latency_ms - self._smoothed_ms) / 8

    @property
    def retry_ms(self) -> int:
        """Return the delay before the first retransmission of the next request."""
        policy, usual = self._policy, int(self._smoothed_ms + 4 * self._variation_ms)
        return max(policy.retry_after_ms, min(usual, policy.longest_retry_ms))


class AvoidedReplicas(msgspec.Struct):
    """Replicas that a client uses only as a last resort.

    All of the client's sessions and reads share this object.
    """

    silent: dict[int, int] = {}
    """Maps each replica that left a request unanswered to the time until which it is avoided."""
    unavailable: set[int] = set()
    """Replicas that reported being behind or stalled, or that have not reported since they last disconnected."""


class ReplicaSelector:
    """Chooses the replica for a session's next request, starting with the preferred replica."""

    def __init__(self, preferred: int, avoided: AvoidedReplicas | None = None) -> None:
        self.reachable: set[int] = set()
        self.preferred = preferred
        self._avoided = avoided or AvoidedReplicas()

    def first(self, is_suitable: Callable[[int], bool]) -> int | None:
        """Return the first suitable reachable replica, starting with the preferred one, or None if there is none."""

        # False sorts before True: silent replicas come last, before them unavailable ones, then smaller indices.
        def rank(replica: int) -> tuple[bool, bool, bool, int]:
            return replica in avoided.silent, replica in avoided.unavailable, replica < self.preferred, replica

        avoided, preferred = self._avoided, self.preferred
        if not avoided.silent and not avoided.unavailable and preferred in self.reachable and is_suitable(preferred):
            return preferred
        return next(filter(is_suitable, sorted(self.reachable, key=rank)), None)

    def is_usable(self, replica: int) -> bool:
        """Return whether a replica is reachable, and not avoided."""
        avoided = self._avoided
        return replica in self.reachable and replica not in avoided.silent and replica not in avoided.unavailable

    def diverted_to(self) -> int | None:
        """Return the replica that receives new requests instead of the preferred replica, if any."""
        if self.is_usable(self.preferred):
            return None
        contact = self.first(lambda replica: True)
        return None if contact == self.preferred else contact

    def substitute(self, holders: set[int], refusers: Container[int]) -> tuple[int, ...]:
        """Choose an available replica, if any, for a request that is held only by unavailable replicas."""
        unavailable = self._avoided.unavailable
        if not holders or not holders <= unavailable:
            return ()
        contact = self.first(lambda replica: replica not in unavailable and replica not in refusers)
        return () if contact is None else (contact,)

    def avoid(self, silent: Iterable[int], now: int, *, is_opening: bool = False) -> None:
        """Avoid replicas temporarily, so that a faulty one costs one timeout per client instead of one per session.

        This also removes expired entries.
        """
        avoided = self._avoided.silent
        for replica in [replica for replica, until in avoided.items() if until <= now]:
            del avoided[replica]
        for replica in silent:
            until = now + (AVOIDED_AT_OPENING_MS if is_opening else AVOIDED_MS)
            avoided[replica] = max(until, avoided.get(replica, 0))


class ContactTrials:
    """Steers a session away from a slow replica, and back once that replica recovers.

    A session can measure only the replica that it uses. While that replica is slow or is not the configured contact,
    the session periodically tries another one for a few requests. The interval between trials grows to limit their
    cost.
    """

    def __init__(self, replicas: ReplicaSelector) -> None:
        self._replicas = replicas
        self.contact: int = replicas.preferred
        """The session's default replica, which is used unless it is slow."""
        self._samples: deque[int] = deque(maxlen=SAMPLES)
        self._measured, self._since = -1, 0
        """The replica being sampled, and the time of the first sample."""
        self._before: int | None = None
        """The replica that was preferred before the current latency trial, or None outside a trial."""
        self._usual_ms = 0
        """The baseline latency, as of the most recent trial."""
        self._tried = self.contact
        self._pause_ms = FIRST_TRIAL_MS

    def prefer(self, contact: int) -> None:
        """Make `contact` the preferred replica and reset the latency trials."""
        if contact != self.contact:
            self.contact = self._replicas.preferred = contact
            self._before, self._pause_ms = None, FIRST_TRIAL_MS

    def record_latency(self, replica: int, latency_ms: int, now: int) -> None:
        """Record a latency sample for the session's current replica.

        This may change the preferred replica.
        """
        samples, replicas = self._samples, self._replicas
        if replica != self._measured:
            self._measured, self._since = replica, now
            samples.clear()
        samples.append(latency_ms)
        if self._before is not None and not replicas.is_usable(replicas.preferred):
            replicas.preferred, self._before = self._before, None
        is_content = self._before is None and latency_ms <= PROMPT_MS and replicas.preferred == self.contact
        if is_content or len(samples) < SAMPLES:
            return
        median_ms, passed_ms = sorted(samples)[SAMPLES // 2], now - self._since
        if self._before is None:
            # The last trial says nothing about a replica that has become much slower since.
            is_worse = median_ms > max(PROMPT_MS, SWITCH_FACTOR * self._usual_ms)
            if passed_ms >= (FIRST_TRIAL_MS if is_worse else self._pause_ms):
                self._begin_trial(median_ms, now)
        # A trial's first requests do not queue behind earlier ones, so they look fast at any replica.
        elif replica == replicas.preferred and (passed_ms >= self._usual_ms or median_ms > self._usual_ms):
            self._end_trial(self._before, median_ms)

    def _begin_trial(self, usual_ms: int, now: int) -> None:
        replicas = self._replicas
        wanted: Sequence[int] = sorted(replicas.reachable) if usual_ms > PROMPT_MS else (self.contact,)
        others = [replica for replica in wanted if replica != self._measured and replicas.is_usable(replica)]
        if others:
            self._tried = min(others, key=lambda replica: (replica <= self._tried, replica))
            self._before, replicas.preferred = replicas.preferred, self._tried
            self._usual_ms, self._since = usual_ms, now

    def _end_trial(self, before: int, tried_ms: int) -> None:
        self._before, self._pause_ms = None, min(2 * self._pause_ms, AVOIDED_MS)
        if self._tried == self.contact and tried_ms <= max(PROMPT_MS, RETURN_FACTOR * self._usual_ms):
            self._usual_ms = tried_ms
        elif SWITCH_FACTOR * tried_ms < self._usual_ms:
            self._usual_ms, self._pause_ms = tried_ms, 2 * FIRST_TRIAL_MS
        else:
            self._replicas.preferred = before


def pause_after_refusals_ms(refusals: Iterable[Busy], quorum: Quorum, longest_ms: int) -> int:
    """Return how long to wait after every reachable replica has refused a request.

    The f longest requested delays are ignored, so the result never exceeds what a correct replica asked for. With f or
    fewer refusals, all of them may be Byzantine; `longest_ms` caps the delay in any case.
    """
    # Of the `weak` (f + 1) longest pauses at least one is from a correct replica, so the shortest of them is safe.
    waits_ms = sorted((busy.retry_after_ms for busy in refusals), reverse=True)
    return min(max(1, waits_ms[: quorum.weak][-1]), longest_ms)


def refusal_error(reason: Reason, retry_after_ms: int) -> ClientError:
    """Return the exception to raise while all reachable replicas refuse commands."""
    if reason.code in (RefusalCode.OVERLOADED, RefusalCode.SESSION_NOT_OPEN_YET):
        return Overloaded("all reachable replicas are overloaded", retry_after_ms / 1000)
    return NotReady(reason.text)


def reopening_pause_ms(policy: SessionPolicy, losses: int, share: float) -> int:
    """Return the randomized backoff before a client reopens an evicted session.

    `losses` counts consecutive evictions without a completed request. `share` is a random number in [0, 1).

    When clients outnumber session slots, every new session evicts another. Without backoff, all clients would reopen
    immediately and none would complete a request.
    """
    longest = min(policy.longest_retry_ms, policy.open_retry_ms << min(losses, _MAX_DOUBLINGS))
    return int(share * longest)
