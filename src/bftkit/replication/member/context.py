"""What every part of a member needs in a turn: the time, the epoch, timers, counters, and where effects go."""

from collections import deque
from collections.abc import Callable
from typing import Any, Protocol

import msgspec

from bftkit.replication.member.codec import MessageCodec, PeerCodec
from bftkit.replication.member.timers import TimerHeap
from bftkit.replication.replica.settings import ReplicaSettings


class Verifier(Protocol):
    """Verifies signatures and caches the valid ones; see `bftkit.protocol.wire.auth.SignatureVerifier`."""

    misses: int
    """Signatures that were not in the cache."""
    average_us: float
    """How long each of those has lately taken."""

    def verify(self, public_key: bytes, statement: bytes, signature: bytes) -> bool:
        """Return whether a signature is valid."""
        ...

    def add(self, public_key: bytes, statement: bytes, signature: bytes) -> None:
        """Cache a signature that is known to be valid."""
        ...


class Environment(msgspec.Struct, frozen=True, kw_only=True):
    """What a member computes with and cannot have itself: keys, randomness and the wall clock. None of them waits."""

    verifier: Verifier
    signer_in: Callable[[ReplicaSettings], Callable[[bytes], bytes]]
    """Returns the function that signs with the key that an epoch lists for this member."""
    draw_delay: Callable[[int, int], int]
    """Returns the milliseconds of a timer, from its delay and its jitter. Members must draw different ones, or they
    would time out together again and again."""
    first_read_token: int
    """`bftkit.replication.replica.sync.read_index.TOKEN_BITS` random bits."""
    secret: bytes
    """Random bytes for the nonces of the epoch lease."""
    read_clock: Callable[[], int]
    """Returns what the wall clock shows, in Unix milliseconds."""
    codec_in: Callable[[ReplicaSettings], MessageCodec] = PeerCodec
    """Returns the codec of an epoch; the simulator's passes most messages by reference."""
    has_signer: bool = False
    """Whether votes are signed outside the node: by the effect `SignRequest`, not by `signer_in`."""


class Counters(msgspec.Struct):
    """Events in a member since its start; `bftkit.node.monitoring.metrics` explains each."""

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
    """The part of a `MemberContext` that serving clients needs, which an observer has too."""

    now: int
    counters: Counters
    effects: list[Any]
    inputs: deque[Any]


class MemberContext:
    """The time and the effects of the present turn."""

    __slots__ = ("codec", "counters", "effects", "inputs", "now", "settings", "timers")

    def __init__(self, settings: ReplicaSettings, codec: MessageCodec, now: int) -> None:
        self.now: int = now
        """The monotonic clock in milliseconds."""
        self.settings: ReplicaSettings = settings
        """The epoch whose messages are sent and accepted. The replica enters the next one earlier, by a sync."""
        self.codec: MessageCodec = codec
        self.effects: list[Any] = []
        self.inputs: deque[Any] = deque()
        """Inputs for the replica that this turn has led to, such as the member's own votes."""
        self.timers: TimerHeap[str | Callable[[], None]] = TimerHeap()
        """The replica's timers by name, and those of the member's parts by the method that they call."""
        self.counters: Counters = Counters()

    def call_later(self, delay_ms: int, method: Callable[[], None]) -> None:
        """Call a method after a delay, unless that is planned already."""
        if method not in self.timers:
            self.timers.set(method, self.now + delay_ms)
