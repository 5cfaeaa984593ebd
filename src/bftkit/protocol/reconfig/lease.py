"""Epoch leases, which prove that an epoch was still current a short time ago (decision 0099).

A member, an observer or a client sends a nonce to the members of its epoch. Each member confirms the nonce unless it
has entered a later epoch. Confirmations from a quorum are a lease, which counts from the *sending* of the nonce, so an
attacker gains nothing by delaying them. Once enough members have left the epoch, no new nonce gets a quorum, and every
lease expires within `LEASE_MS`.
"""

import struct
from collections.abc import Callable
from typing import Generic, TypeVar

from bftkit.core.fair_share import Usage, authority_of
from bftkit.core.ids import DIGEST_BYTES, digest_of

LEASE_MS = 30_000
"""Duration of an epoch lease.

An active holder renews its lease halfway through.
"""

RELAYED_PER_SECOND = 256
"""Maximum number of nonces that one `ConfirmationRelay` forwards in a second for one authority."""

MAX_RELAYED = 4 * RELAYED_PER_SECOND
"""Number of recently forwarded nonces for which a relay still returns epoch confirmations."""

_TIMES = struct.Struct(">qq")
_NEVER = -(2**62), -(2**62)

Requester = TypeVar("Requester")


class EpochLease:
    """The epoch lease of one member, observer or client.

    `now` arguments are monotonic times in milliseconds.

    The lease must be recent on the wall clock too, because a monotonic clock may stop while a machine is suspended. A
    wrong wall clock can only cause an early renewal.

    Args:
        secret: Random bytes that never leave this run of the process. They make the nonces unpredictable.
        read_clock: Returns the wall clock in milliseconds.
        duration_ms: Duration of a lease.
    """

    def __init__(self, secret: bytes, read_clock: Callable[[], int], duration_ms: int = LEASE_MS) -> None:
        self._secret = secret
        self._read_clock = read_clock
        self._duration_ms = duration_ms
        self.enter_epoch(0, 1)

    def enter_epoch(self, epoch: int, quorum: int) -> None:
        """Discard the current lease and start collecting `quorum` confirmations for `epoch`."""
        self._epoch, self._quorum = epoch, quorum
        self.confirmed: dict[int, tuple[int, int]] = {}
        """For each member, the monotonic time and the wall time of the newest nonce that it has confirmed."""
        self._start = _NEVER
        self.renew_at: int = _NEVER[0]
        """Monotonic time from which a renewal is due."""

    def nonce(self, now: int) -> bytes:
        """Return a 32-byte nonce for the members to confirm.

        The nonce does not need to be stored, because it embeds an authenticated timestamp.
        """
        return self._authenticated(_TIMES.pack(now, self._read_clock()))

    def _authenticated(self, times: bytes) -> bytes:
        return (times + digest_of("nonce", (self._secret, self._epoch, times)))[:DIGEST_BYTES]

    def is_own(self, nonce: bytes) -> bool:
        """Return whether this process created the nonce for the current epoch."""
        return nonce == self._authenticated(nonce[: _TIMES.size])

    def created_at(self, nonce: bytes) -> int:
        """Return the monotonic time at which this process created one of its own nonces."""
        return int(_TIMES.unpack_from(nonce)[0])

    def add(self, member: int, nonce: bytes) -> None:
        """Count an authenticated confirmation of the current epoch.

        Nonces from other parties are ignored.
        """
        if self.is_own(nonce):
            self.confirmed[member] = max(self.confirmed.get(member, _NEVER), _TIMES.unpack_from(nonce))
            if len(self.confirmed) >= self._quorum:
                self._start = sorted(self.confirmed.values())[-self._quorum]
                self.renew_at = self._start[0] + self._duration_ms // 2

    def is_valid(self, now: int) -> bool:
        """Return whether a quorum has confirmed the epoch recently."""
        start, wall_start = self._start
        return now - start < self._duration_ms and self._read_clock() - wall_start < self._duration_ms


class ConfirmationRelay(Generic[Requester]):
    """Tracks the nonces that a node has forwarded for parties that cannot reach a quorum themselves.

    Forwarding is rate-limited, because each nonce costs every member a signature. Half of the budget is reserved for
    each sender's first nonce in a second. A sender may use at most half of what the other senders leave of the
    remainder. Each authority has such a budget.
    """

    def __init__(self) -> None:
        self._requests: dict[tuple[bytes, bytes], tuple[Requester, set[int]]] = {}
        """The requester and the members whose confirmations were already returned, keyed by nonce and sender."""
        self._second = 0
        self._usage = Usage()

    def admit(self, nonce: bytes, sender: bytes, requester: Requester, now: int) -> bool:
        """Record a confirmation request unless it is a duplicate or `sender` has exceeded its rate limit.

        Returns:
            Whether to forward the nonce.
        """
        if now // 1_000 != self._second:
            self._second, self._usage = now // 1_000, Usage()
        used, total = self._usage.by_holder[sender], self._usage.by_authority[authority_of(sender)]
        budget = total + self._usage.left(sender, RELAYED_PER_SECOND)
        if (nonce, sender) in self._requests or used + total >= budget // (2 if used else 1):
            return False
        self._usage.add(sender)
        self._requests[nonce, sender] = requester, set()
        if len(self._requests) > MAX_RELAYED:
            del self._requests[next(iter(self._requests))]
        return True

    def take_requesters(self, nonce: bytes, member: int) -> list[Requester]:
        """Return the requesters that are still waiting for `member` to confirm `nonce`, and mark them as served."""
        waiting = [each for (known, _), each in self._requests.items() if known == nonce and member not in each[1]]
        for _, returned in waiting:
            returned.add(member)
        return [requester for requester, _ in waiting]
