"""The genesis: what all nodes of a chain must agree on before its first block."""

import json
from collections.abc import Collection, Mapping, Sequence
from dataclasses import KW_ONLY, dataclass, field
from functools import cached_property
from typing import Any

from bftkit.chain.formats.block import MAX_INTERVAL_MS, BlockParameters, EngineChoice
from bftkit.chain.formats.encoding import hash_of, optional
from bftkit.chain.formats.validator_set import ValidatorSet
from bftkit.core.bounds import MAX_NAME
from bftkit.core.ids import DIGEST_BYTES
from bftkit.core.spelling import plugin_name
from bftkit.errors import ConfigurationError

MAX_DEPTH = 16
"""Highest value of `Genesis.depth`."""

MAX_APP_STATE_BYTES = 1 << 20
"""Maximum length of `Genesis.app_state` as JSON."""

MAX_SWAPS = 64
"""Maximum length of `Genesis.swaps`."""

_MAX_NESTING = 16
_LARGEST = 10**15
_RANGES = {
    "term_ms": (0, MAX_INTERVAL_MS),
    "depth": (1, MAX_DEPTH),
    "restarts": (0, _LARGEST),
    "evidence_max_age": (1, 1_000_000),
    "initial_height": (1, _LARGEST),
    "time_ms": (0, _LARGEST),
}


def check_ranges(settings: object, ranges: Mapping[str, tuple[int, int]]) -> None:
    """Raise ConfigurationError unless each named attribute is an integer within its inclusive range."""
    for name, (lowest, highest) in ranges.items():
        value = getattr(settings, name)
        if type(value) is not int or not lowest <= value <= highest:
            raise ConfigurationError(f"{name} must be an integer from {lowest:,} to {highest:,}, not {value!r}")


def _plain(value: Any, levels: int) -> Any:
    """Return a copy of data that both TOML and JSON can hold, with sorted keys, or raise ValueError."""
    if type(value) in (str, bool) or (type(value) is int and -(1 << 63) <= value < 1 << 63):
        return value
    if not levels:
        raise ValueError(f"app_state may have at most {_MAX_NESTING} levels of tables and lists")
    if isinstance(value, list | tuple):
        return [_plain(each, levels - 1) for each in value]
    if isinstance(value, Mapping) and all(type(name) is str for name in value):
        return {name: _plain(value[name], levels - 1) for name in sorted(value)}
    kinds = "tables with string keys, lists, strings, booleans and signed 64-bit integers"
    raise ValueError(f"app_state may contain only {kinds}, not {value!r:.80}")


@dataclass(frozen=True)
class ScheduledSwap:
    """A hot swap that the genesis fixes, by height or by block time.

    The first block that reaches the height or the time is the old engine's last. An engine that the application returns
    for that block takes precedence.

    Attributes:
        engine: The name of the engine's plugin.
        engine_options: The options that differ from the engine's defaults.
        height: The height of the old engine's last block.
        time_ms: The time of the swap in Unix milliseconds. An idle chain makes a block then.

    Raises:
        ConfigurationError: A value is invalid, or there is not exactly one of `height` and `time_ms`.
    """

    engine: str
    engine_options: Mapping[str, Any] = field(default_factory=dict)
    _: KW_ONLY
    height: int | None = None
    time_ms: int | None = None

    def __post_init__(self) -> None:
        object.__setattr__(self, "engine", plugin_name(self.engine))
        if (self.height is None) == (self.time_ms is None):
            raise ConfigurationError("a scheduled swap needs either a height or a time_ms")
        check_ranges(self, {"time_ms" if self.height is None else "height": (1, _LARGEST)})
        try:
            self.engine_choice  # noqa: B018  # validates the options, and keeps them from later changes by the caller
        except ValueError as error:
            raise ConfigurationError(f"invalid scheduled swap: {error}") from None

    def __str__(self) -> str:
        when = f"time_ms {self.time_ms}" if self.height is None else f"height {self.height}"
        return f"the swap to {self.engine_choice} at {when}"

    @cached_property
    def engine_choice(self) -> EngineChoice:
        """The engine with its options."""
        return EngineChoice.of(self.engine, self.engine_options)

    def is_reached(self, height: int, time_ms: int) -> bool:
        """Compare a block with the swap's height or time.

        Args:
            height: The block's height.
            time_ms: The block's time in Unix milliseconds.

        Returns:
            Whether the swap belongs to this block or to an earlier one.
        """
        return time_ms >= (self.time_ms or 0) and height >= (self.height or 0)


@dataclass(frozen=True)
class Genesis:
    """The start of a chain, and its rules. Every node must have the same genesis, and it never changes.

    Attributes:
        chain_id: The chain's name. Signatures cover the hash of the whole genesis, so they are valid on no other chain.
        validators: The voting power of each first validator, by its 32-byte Ed25519 public key.
        engine: The first engine. To swap it, change `ValidatorConfig.engine`, not the genesis.
        engine_options: The first engine's options.
        swaps: At most 64 scheduled swaps, with ascending heights and times. If one block reaches several, the last
            wins.
        majority_engines: The crash-tolerant engines under which more than half of the power certifies a block, such as
            `["raft"]`. Write a built-in engine in lower case, or exactly as in `engine`.

            Three validators then survive a crash. Such a chain trusts its validators: a single Byzantine one can fork
            it while one of these engines runs, and a later swap does not repair that.
        term_ms: How long each leader proposes before the next one takes over, in milliseconds. 0 rotates with each
            block.
        depth: How many blocks may be open above the last committed one, at most 16.
        block_interval_ms: The first pause between a block's commit and the next proposal, in milliseconds.
        empty_block_interval_ms: The first time without a block after which an empty one is proposed, in milliseconds,
            or None for never.
        max_payload_bytes: The first maximum length of a payload, at most 16 MiB.
        evidence_max_age: Number of blocks after an equivocation within which a block may report it.
        initial_height: Height of the first block.
        time_ms: Time in Unix milliseconds after which the first block lies.
        parent_hash: The last block of the halted chain that this one continues, if any; see `restart_genesis`.
        restarts: How often the chain has been restarted, which makes each new genesis differ from all earlier ones.
        excluded: The keys that never have power on this chain, even if the application returns some.
        app_state: Data for the application's first state, such as its accounts. The hash covers it, and the chain does
            not use it.

            It consists of tables with string keys, lists, strings, booleans and signed 64-bit integers, in at most 16
            levels and 1 MiB of JSON. The genesis keeps a copy with sorted keys, which the application must not change.

    Raises:
        ConfigurationError: A value is invalid.
    """

    chain_id: str
    validators: Mapping[bytes, int]
    _: KW_ONLY
    engine: str = "pbft"
    engine_options: Mapping[str, Any] = field(default_factory=dict)
    swaps: Sequence[ScheduledSwap] = ()
    majority_engines: Collection[str] = ()
    term_ms: int = 2_000
    depth: int = 1
    block_interval_ms: int = 0
    empty_block_interval_ms: int | None = None
    max_payload_bytes: int = 1 << 20
    evidence_max_age: int = 10_000
    initial_height: int = 1
    time_ms: int = 0
    parent_hash: bytes = b""
    restarts: int = 0
    excluded: Collection[bytes] = ()
    app_state: Mapping[str, Any] = field(default_factory=dict, repr=False)

    def __post_init__(self) -> None:
        if type(self.chain_id) is not str or not 0 < len(self.chain_id) <= MAX_NAME or not self.chain_id.isprintable():
            raise ConfigurationError(f"chain_id must have 1 to {MAX_NAME} printable characters, not {self.chain_id!r}")
        names: object = self.majority_engines
        if isinstance(names, str) or not isinstance(names, Collection) or {*map(type, names)} - {str}:
            raise ConfigurationError(f'majority_engines must be a list of names, such as ["raft"], not {names!r}')
        # Format 0.5 hashes capitals here as they were written. None of its chains could start with them in `engine`.
        listed = {plugin_name(name) if name == self.engine else name for name in names}
        object.__setattr__(self, "majority_engines", tuple(sorted(listed)))
        object.__setattr__(self, "engine", plugin_name(self.engine))
        check_ranges(self, _RANGES)
        self._check_swaps()
        if type(self.parent_hash) is not bytes or len(self.parent_hash) not in (0, DIGEST_BYTES):
            raise ConfigurationError(f"parent_hash must be empty or {DIGEST_BYTES} bytes, not {self.parent_hash!r}")
        if any(type(key) is not bytes or key in self.validators for key in self.excluded):
            raise ConfigurationError("excluded must list public keys, as bytes, that are not among the validators")
        object.__setattr__(self, "excluded", tuple(sorted(set(self.excluded))))
        try:
            state = _plain(self.app_state, _MAX_NESTING)
            if not isinstance(state, dict):
                raise ValueError(f"app_state must be a table, not {state!r:.80}")
            object.__setattr__(self, "app_state", state)
            self.hash  # noqa: B018  # validates the mappings, and keeps them from later changes by the caller
        except ValueError as error:
            raise ConfigurationError(f"invalid genesis: {error}") from None

    def _check_swaps(self) -> None:
        swaps: object = self.swaps
        if not isinstance(swaps, list | tuple) or len(swaps) > MAX_SWAPS or {*map(type, swaps)} - {ScheduledSwap}:
            raise ConfigurationError(f"swaps must be a list of at most {MAX_SWAPS} ScheduledSwap, not {swaps!r:.200}")
        object.__setattr__(self, "swaps", tuple(swaps))
        height = self.initial_height - 1
        time_ms = self.time_ms
        for swap in self.swaps:
            if swap.is_reached(height, time_ms):
                raise ConfigurationError(f"{swap} is not later than the chain's start and the swaps before it")
            height = swap.height or height
            time_ms = swap.time_ms or time_ms

    @cached_property
    def validator_set(self) -> ValidatorSet:
        """The first validators."""
        return ValidatorSet(ValidatorSet.of(self.validators).stakes, self.engine in self.majority_engines)

    @cached_property
    def engine_choice(self) -> EngineChoice:
        """The first engine with its options."""
        return EngineChoice.of(self.engine, self.engine_options)

    @cached_property
    def parameters(self) -> BlockParameters:
        """The first pace and size of blocks."""
        return BlockParameters(self.block_interval_ms, self.empty_block_interval_ms, self.max_payload_bytes)

    @cached_property
    def hash(self) -> bytes:
        """The 32-byte hash, which is the `parent_hash` of the first block."""
        # The options are hashed as they were written, without their defaults, so that the hash survives a new option.
        start = self.chain_id, self.initial_height, self.time_ms, self.validator_set.hash, self.engine_choice
        rules = self.majority_engines, self.term_ms, self.depth, self.parameters.hash, self.evidence_max_age
        state = json.dumps(self.app_state, separators=(",", ":"), ensure_ascii=False).encode()
        if len(state) > MAX_APP_STATE_BYTES:
            raise ValueError(f"app_state has {len(state):,} bytes as JSON, but the limit is {MAX_APP_STATE_BYTES:,}")
        restart = self.parent_hash, self.restarts, tuple(self.excluded)
        swaps = tuple((optional(each.height), optional(each.time_ms), each.engine_choice) for each in self.swaps)
        extras: list[object] = []  # empty fields at the end are left out of the hash
        if self.app_state or swaps:
            extras.append(state)
        if swaps:
            extras.append(swaps)
        return hash_of("genesis", *start, *rules, *restart, *extras)
