"""The state shared by a member's components: the time, the epoch, timers, counters and pending effects."""

from collections import deque
from collections.abc import Callable
from typing import Any, Protocol

import msgspec

from bftkit.replication.member.codec import MessageCodec, PeerCodec
from bftkit.replication.member.timers import TimerHeap
from bftkit.replication.replica.settings import ReplicaSettings


class Verifier(Protocol):
    """Verifies signatures and caches the valid ones (see `bftkit.protocol.wire.auth.SignatureVerifier`)."""

    misses: int
    """Number of cache misses, each of which required a real verification."""
    average_us: float
    """Recent average duration of an uncached verification, in microseconds."""

    def verify(self, public_key: bytes, statement: bytes, signature: bytes) -> bool:
        """Return whether a signature is valid."""
        ...

    def add(self, public_key: bytes, statement: bytes, signature: bytes) -> None:
        """Cache a signature that is known to be valid."""
        ...


class Environment(msgspec.Struct, frozen=True, kw_only=True):
    """Keys, randomness and the wall clock, injected so that the member stays pure.

    None of the functions may block.
    """

    verifier: Verifier
    signer_in: Callable[[ReplicaSettings], Callable[[bytes], bytes]]
    """Returns the signing function for this member's key in the given epoch."""
    draw_delay: Callable[[int, int], int]
    """Returns a random timer duration in milliseconds, given the base delay and the maximum jitter.

    Members must draw different values, or they would keep timing out simultaneously.
    """
    first_read_token: int
    """The initial token for read index requests: a random number with `read_index.TOKEN_BITS` bits."""
    secret: bytes
    """Secret random bytes from which epoch lease nonces are derived."""
    read_clock: Callable[[], int]
    """Returns the wall-clock time in Unix milliseconds."""
    codec_in: Callable[[ReplicaSettings], MessageCodec] = PeerCodec
    """Returns the codec for an epoch.

    The simulator's codec passes most messages by reference.
    """
    has_signer: bool = False
    """Whether a remote signer signs votes, through `SignRequest` effects instead of `signer_in`."""


class Counters(msgspec.Struct):
    """Event counts since the member started.

    `bftkit.node.monitoring.metrics` describes each counter.
    """

    turns: int = 0
    steps: int = 0
    signatures: int = 0
    disk_full: int = 0
    oversized: int = 0
    deferred: int = 0
    requests: int = 0
    received: int = 0
    rejected: int = 0
    foreign: int = 0
    surplus: int = 0
    verified: int = 0
    throttled: int = 0


class TurnContext(Protocol):
    """The subset of `MemberContext` that is needed to serve clients.

    Observers provide it too.
    """

    now: int
    counters: Counters
    effects: list[Any]
    inputs: deque[Any]


class MemberContext:
    """The mutable state that a member's components share while processing input."""

    __slots__ = ("codec", "counters", "effects", "inputs", "now", "settings", "timers")

    def __init__(self, settings: ReplicaSettings, codec: MessageCodec, now: int) -> None:
        self.now: int = now
        """The monotonic clock in milliseconds."""
        self.settings: ReplicaSettings = settings
        """The settings for the epoch in which messages are currently encoded and decoded.

        These settings lag behind the replica's settings until a new epoch is durable.
        """
        self.codec: MessageCodec = codec
        self.effects: list[Any] = []
        self.inputs: deque[Any] = deque()
        """Replica inputs generated during the current `turn` call, such as the member's own votes."""
        self.timers: TimerHeap[str | Callable[[], None]] = TimerHeap()
        """Pending timers.

        The replica's timers are keyed by name, and the member's by their callback.
        """
        self.counters: Counters = Counters()

    def call_later(self, delay_ms: int, method: Callable[[], None]) -> None:
        """Schedule a call to `method` after `delay_ms`, unless a call is already scheduled."""
        if method not in self.timers:
            self.timers.set(method, self.now + delay_ms)
