"""Retry delays, backoff and replica selection for client sessions."""

from collections.abc import Callable, Container, Iterable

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
ROUND_TRIPS = 6
"""A command is late if it takes longer than `PROMPT_MS` plus this number of round trips."""
SWITCH_FACTOR = 3
"""How many times faster another replica must be for a session to stay away from a late replica."""
RETURN_LATENCIES = 16
"""How long the group must stay busy before a session returns to a late replica, in multiples of that replica's latency.

A Byzantine leader can slow down the whole group briefly, but is replaced if it continues.
"""
SAMPLES = 5
SAMPLING_MS = 1_000
"""Minimum number of commands, and minimum time, over which a replica's mean latency is measured."""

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

    A latency counts only as far as the preceding request confirms it. An outage delays all requests in flight together,
    and says nothing about later ones, whereas a slow cluster also delays the requests that are sent after a slow reply.
    """

    def __init__(self, policy: SessionPolicy) -> None:
        self._policy = policy
        self._smoothed_ms = self._variation_ms = 0.0
        self.latest_ms: int = 0
        """The latency of the last completed request."""

    def record_latency(self, latency_ms: int, preceding_ms: int) -> None:
        """Record the time from a request's first transmission to its outcome.

        `preceding_ms` is the value of `latest_ms` at that transmission.
        """
        self.latest_ms, latency_ms = latency_ms, min(latency_ms, preceding_ms)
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


class RoundTrips(msgspec.Struct):
    """A client's round-trip times to the connected replicas, which show how long a command should take."""

    latest_ms: dict[int, int] = {}
    are_wanted: bool = False
    """Whether the client should measure them now, instead of at the next renewal of its epoch lease."""

    def late_after_ms(self, quorum: Quorum) -> int:
        """Return the latency above which a command is late.

        The f longest round trips are ignored, so that faulty replicas cannot raise the limit.
        """
        return PROMPT_MS + ROUND_TRIPS * max(sorted(self.latest_ms.values(), reverse=True)[quorum.faults :], default=0)


class AvoidedReplicas(msgspec.Struct):
    """Replicas that a client uses only as a last resort.

    All of the client's sessions and reads share this object.
    """

    silent: dict[int, int] = {}
    """Maps each replica that left a request unanswered to the time until which it is avoided."""
    unavailable: set[int] = set()
    """Replicas that reported being behind or stalled, or that have not reported since they last disconnected."""
    round_trips: RoundTrips = msgspec.field(default_factory=RoundTrips)


class ReplicaSelector:
    """Chooses the replica for a session's next request, starting with the preferred replica."""

    def __init__(self, preferred: int, avoided: AvoidedReplicas | None = None) -> None:
        self.reachable: set[int] = set()
        self.preferred = preferred
        self._avoided = avoided or AvoidedReplicas()
        self.round_trips: RoundTrips = self._avoided.round_trips

    def first(self, is_suitable: Callable[[int], bool]) -> int | None:
        """Return the first suitable reachable replica, starting with the preferred one, or None if there is none."""

        # False sorts before True: silent replicas come last, before them unavailable ones, then smaller indices.
        # After an outage, all replicas may count as silent, so the one that was silent most recently is the very last.
        def rank(replica: int) -> tuple[int, bool, bool, int]:
            return avoided.silent.get(replica, 0), replica in avoided.unavailable, replica < self.preferred, replica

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


class ContactChoice:
    """Moves a session away from a slow replica (decision 0121).

    A session stays with its contact unless commands are late, compared with the round trips of the network. Late
    commands may also mean that the whole group is busy, so the session returns unless one of the next f replicas is
    much faster. Measurements expire after `AVOIDED_MS`.
    """

    def __init__(self, replicas: ReplicaSelector) -> None:
        self._replicas = replicas
        self._contact, self._is_trusted_leader = replicas.preferred, False
        self._samples: dict[int, tuple[int, list[int]]] = {}
        """The start of each replica's current measurement, and the latencies since then."""
        self._means: dict[int, tuple[int, int]] = {}
        """Each replica's last mean latency, and the time at which it expires."""
        self._slow: list[int] = []
        self._slow_at: dict[int, int] = {}
        """The last time at which each replica was found to be much slower than another one."""
        self._pause_ended_at = -AVOIDED_MS

    def prefer(self, contact: int, *, is_trusted_leader: bool = False) -> None:
        """Change the session's contact.

        All commands pass through a trusted leader anyway, so the session leaves it only if the link to it is slow.
        """
        self._is_trusted_leader = is_trusted_leader
        if contact != self._contact:
            self._contact = contact
            if contact not in self._slow:
                self._replicas.preferred = contact

    def record_latency(self, replica: int, latency_ms: int, now: int, quorum: Quorum) -> None:
        """Record the latency of a command that was sent to `replica`, which may change the preferred replica."""
        if replica in self._slow and self._replicas.is_usable(self._replicas.preferred):
            return  # The command was in flight when the session moved, and would distort the next measurement.
        # One pause, such as an outage of the network, is no evidence against a replica that was faster before.
        is_pause = replica in self._means and latency_ms > self._means[replica][0] + SAMPLING_MS
        if is_pause and now >= self._pause_ended_at + AVOIDED_MS:
            self._pause_ended_at = now
        if now - latency_ms < self._pause_ended_at:
            return
        since, samples = self._samples.setdefault(replica, (now, []))
        samples.append(latency_ms)
        if now - since >= SAMPLING_MS and len(samples) >= SAMPLES:
            del self._samples[replica]
            mean_ms = sum(samples) // len(samples)  # a median would let a replica delay almost half of the commands
            is_worse = mean_ms > max(PROMPT_MS, SWITCH_FACTOR * self._means.get(replica, (0, 0))[0])
            self._means[replica] = mean_ms, now + AVOIDED_MS
            self._choose(now, quorum)
            self._replicas.round_trips.are_wanted |= is_worse or (self._is_trusted_leader and bool(self._slow))

    def _choose(self, now: int, quorum: Quorum) -> None:
        replicas, contact = self._replicas, self._contact
        usable = sorted(filter(replicas.is_usable, replicas.reachable), key=lambda each: (each < contact, each))
        known = {each: mean_ms for each, (mean_ms, until) in self._means.items() if now < until}
        if self._is_trusted_leader:
            known = {each: min(known[each], replicas.round_trips.latest_ms.get(each, 0)) for each in known}
        # One of `weak` replicas is honest. A replica without a measurement is assumed to be fast.
        latencies = {each: known.get(each, 0) for each in usable[: max(2, quorum.weak)]}
        limit_ms = max(replicas.round_trips.late_after_ms(quorum), SWITCH_FACTOR * min(latencies.values(), default=0))
        # Unusable replicas are judged too, because a Byzantine replica chooses when it is usable.
        slow = [each for each in known if known[each] > limit_ms]
        self._slow_at |= dict.fromkeys(slow, now)
        recent = [each for each in self._slow if now < self._slow_at[each] + RETURN_LATENCIES * known.get(each, 0)]
        for excluded in (sorted({*slow, *recent}), slow):
            if excluded and (others := [each for each in latencies if each not in excluded]):
                self._slow, replicas.preferred = excluded, others[0]
                return
        self._slow, replicas.preferred = [], contact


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
