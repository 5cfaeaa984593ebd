"""What all parts of the chain's state machine share: the settings, the key, the time and the outputs."""

from collections.abc import Callable, Iterable, Sequence
from dataclasses import KW_ONLY, dataclass, field
from typing import Any

from bftkit.chain.protocol.consensus.signing import Signing
from bftkit.chain.protocol.events import Output, Report, Send
from bftkit.chain.protocol.genesis import Genesis, check_ranges
from bftkit.chain.protocol.messages import CODEC, INLINE_BYTES, Message
from bftkit.chain.protocol.validator_set import ValidatorSet, short
from bftkit.chain.protocol.watermark import Watermark
from bftkit.core.engine import EngineSpec
from bftkit.core.ids import DIGEST_BYTES, PUBLIC_KEY_BYTES
from bftkit.core.statement import VerifySignature
from bftkit.errors import ConfigurationError

COLLECT_ABOVE = 16
"""Number of validators above which votes go to a collector and statuses to one peer at a time, instead of to all."""

CHECKPOINT_INTERVAL = 16
"""Positions between the checkpoints of an engine's log. With so few, PBFT's window has room for 256 validators."""

TICKS_PER_TIMEOUT = 4
"""Number of statuses, and of repairs, in each leader timeout."""

_RANGES = {"trusted_height": (0, 10**15), "trust_period_s": (1, 10**10), "max_bytes": (1, 256 << 30)}


@dataclass(frozen=True)
class StateSync:
    """Lets a node restore a snapshot from its peers, instead of replaying all blocks.

    Attributes:
        trusted_height: For a new node, the height of a recent block that the peers have not pruned. It starts from a
            later snapshot.
        trusted_hash: The hash of that block, from a source that you trust.
        trust_period_s: How long after a block's time its validators are trusted, in seconds. Stake must stay bonded for
            longer.
        max_bytes: The size of the largest snapshot that this node downloads, at most 256 GiB. Its disk must have room
            for one.
        sources: The public keys of peers whose snapshot is taken even if no more than a third of the power offers it.
            They count only while the node has no state, or is below `trusted_height`.
        automatic: Whether a node whose peers have pruned its next block replaces its state and its blocks with a
            snapshot.

    Raises:
        ConfigurationError: A value is invalid.
    """

    trusted_height: int = 0
    trusted_hash: bytes = b""
    _: KW_ONLY
    trust_period_s: int = 7 * 86_400
    max_bytes: int = 32 << 30
    sources: Sequence[bytes] = ()
    automatic: bool = True

    def __post_init__(self) -> None:
        check_ranges(self, _RANGES)
        if bool(self.trusted_height) != bool(self.trusted_hash):
            raise ConfigurationError("trusted_height and trusted_hash must be given together")
        if type(self.trusted_hash) is not bytes or len(self.trusted_hash) not in (0, DIGEST_BYTES):
            raise ConfigurationError(f"trusted_hash must be {DIGEST_BYTES} bytes, which a file has in hexadecimal")
        if type(self.sources) not in (list, tuple) or not all(
            type(key) is bytes and len(key) == PUBLIC_KEY_BYTES for key in self.sources
        ):
            raise ConfigurationError(f"sources must be a list of public keys of 32 bytes, not {self.sources!r:.200}")
        if type(self.automatic) is not bool:
            raise ConfigurationError(f"automatic must be true or false, not {self.automatic!r}")


@dataclass(frozen=True)
class MempoolRules:
    """The stateless functions and the limits of a `Mempool`."""

    check: Callable[[bytes], Any]
    split: Callable[[bytes], Iterable[bytes]]
    max_bytes: int
    max_per_sender: int
    lifetime_s: int = 600
    rechecks: int = 64
    evicts: bool = True
    searches: bool = True


@dataclass(eq=False)
class Context:
    """The surroundings of one validator. The driver supplies the functions."""

    genesis: Genesis
    key: bytes
    """This node's public key."""
    sign: Callable[[bytes], bytes]
    """Signs at once, with a key in this process. The protocol calls `try_sign`."""
    verify: VerifySignature
    find_engine: Callable[[str], EngineSpec]
    """Returns an installed engine, or raises `EngineError`."""
    timeout_ms: int
    """The configured leader timeout, which is also the unit of all other waits."""
    drift_ms: int
    """How far a block's time may be ahead of this node's clock."""
    now: int = 0
    """The monotonic clock at the current input, in milliseconds."""
    wall_ms: int = 0
    """The wall clock at the current input, in Unix milliseconds."""
    deadline: int = 0
    """The monotonic time at which the machine needs a `Tick`."""
    outputs: list[Output] = field(default_factory=list)
    mempool: MempoolRules | None = None
    state_sync: StateSync | None = None
    can_export: bool = False
    """Whether the application exports snapshots."""
    can_restore: bool = False
    charge: Callable[[bytes | None], None] = lambda peer: None
    """Tells the driver which peer has caused the work since the last call, if any. The driver measures that work."""
    spend: Callable[[bytes, float], None] = lambda peer, seconds: None
    """Charges a peer for seconds that were measured elsewhere."""
    inline_bytes: int = INLINE_BYTES
    """Only the simulator uses other values for this and the next two."""
    collect_above: int = COLLECT_ABOVE
    checkpoint_interval: int = CHECKPOINT_INTERVAL
    max_payload_bytes: int = 0
    """The limit of the current epoch, which the machine sets."""
    dropped_messages: int = 0
    signing: Signing | None = None
    """The requests to a key outside this process, which take the place of `sign`."""
    watermark: Watermark | None = None
    """How far the key has signed according to its home."""
    is_restored: bool = False
    """Whether the data directory comes from a backup."""
    expects_peers: bool = False
    """Whether the node may have peers even while it is the only validator."""

    @property
    def tick_ms(self) -> int:
        """The interval between statuses."""
        return self.timeout_ms // TICKS_PER_TIMEOUT

    def set_clocks(self, now: int, wall_ms: int) -> None:
        """Take new readings."""
        self.now, self.wall_ms = now, wall_ms

    def is_large(self, validators: ValidatorSet) -> bool:
        """Return whether there are too many validators for each to send to all others."""
        return len(validators.keys) > self.collect_above

    def is_timely(self, time_ms: int) -> bool:
        """Return whether a block's time is not too far ahead of the clock. False means "not yet", never "invalid"."""
        return self.has_come(self.now + time_ms - self.drift_ms - self.wall_ms)

    def has_come(self, time: int) -> bool:
        """Return whether a monotonic time has been reached. If it has not, request a `Tick` for then."""
        if self.now < time < self.deadline:
            self.deadline = time
        return self.now >= time

    @property
    def key_problem(self) -> str | None:
        """Why the key does not sign, or None."""
        return None if self.signing is None else self.signing.problem(self.now)

    def try_sign(self, data: bytes) -> bytes | None:
        """Return a signature, or None if it must come from outside. The caller tries again after each `Signed`."""
        return self.sign(data) if self.signing is None else self.signing.get(data)

    def send(self, peers: Iterable[bytes], message: Message) -> None:
        """Send a message to peers, except to this node."""
        if others := tuple([peer for peer in peers if peer != self.key]):
            self.outputs.append(Send(others, CODEC.encode(message)))

    def drop(self, peer: bytes) -> None:
        """Count a message for which there is no room. A flood gets one report in each turn."""
        self.dropped_messages += 1
        if not self.outputs:
            text = f"dropped a message from {short(peer)}, which sends faster than this node can take"
            self.outputs.append(Report("input-dropped", text))

    def reject(self, peer: bytes, reason: str) -> None:
        """Report that a peer has sent something that no correct node would send."""
        self.outputs.append(Report("invalid-message", f"invalid message from {short(peer)}: {reason}", peer))
