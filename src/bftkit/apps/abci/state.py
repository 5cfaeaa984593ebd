"""What all nodes agree on after a block, besides the application's own state, and the rules that change it."""

import logging
from collections.abc import Collection, Iterable, Sequence
from functools import lru_cache
from hashlib import sha256

import msgspec
from msgspec.structs import replace

from bftkit import ApplicationError
from bftkit.apps.abci.hashes import results_hash
from bftkit.apps.abci.messages import Message, time_of
from bftkit.chain import Executed, Genesis, ValidatorSet

MAX_BLOCK_BYTES = 8 << 20
"""The size of the largest payload, even if the consensus parameters allow more."""

MAX_BLOCK_TRANSACTIONS = 50_000
"""The most transactions in a block, which bounds the work for a block of empty ones."""

EVIDENCE_MAX_AGE = 100
"""Number of blocks within which an equivocation can be reported. Every node keeps that many headers."""

_INT64 = range(-(2**63), 2**63)
_KEY_BYTES = 32
_logger = logging.getLogger("bftkit.abci")


class Parameters(msgspec.Struct, frozen=True, array_like=True):
    """The consensus parameters, with the defaults of CometBFT."""

    max_bytes: int = 22_020_096
    max_gas: int = -1
    max_age_num_blocks: int = 100_000
    max_age_duration_ns: int = 48 * 3_600 * 10**9
    max_evidence_bytes: int = 1_048_576
    pub_key_types: tuple[str, ...] = ("ed25519",)
    app_version: int = 0

    @property
    def max_transaction_bytes(self) -> int:
        """The size that a block's transactions may have, each with its tag and length."""
        return MAX_BLOCK_BYTES if self.max_bytes == -1 else min(self.max_bytes, MAX_BLOCK_BYTES)

    def updated(self, updates: Message) -> "Parameters":
        """Replace each group of parameters that a `ConsensusParams` message has.

        Raises:
            ValueError: A value is invalid or is not supported.
        """
        new = self
        if updates.HasField("block"):
            new = replace(new, max_bytes=updates.block.max_bytes, max_gas=updates.block.max_gas)
        if updates.HasField("evidence"):
            evidence, duration = updates.evidence, updates.evidence.max_age_duration
            new = replace(
                new,
                max_age_num_blocks=evidence.max_age_num_blocks,
                max_age_duration_ns=duration.seconds * 10**9 + duration.nanos,
                max_evidence_bytes=evidence.max_bytes,
            )
        if updates.HasField("validator"):
            new = replace(new, pub_key_types=tuple(updates.validator.pub_key_types))
        if updates.HasField("version"):
            new = replace(new, app_version=updates.version.app)
        if updates.abci.vote_extensions_enable_height:
            raise ValueError("vote extensions are not supported, so vote_extensions_enable_height must be 0")
        if "ed25519" not in new.pub_key_types:
            raise ValueError("key types other than ed25519 are not supported, so pub_key_types must include it")
        if new.max_bytes == 0 or min(new.max_bytes, new.max_gas) < -1:
            raise ValueError("block.max_bytes must be positive or -1, and block.max_gas at least -1")
        if min(new.max_age_num_blocks, new.max_age_duration_ns) < 1 or new.max_age_duration_ns not in _INT64:
            raise ValueError("the maximum ages of evidence must be positive 64-bit numbers")
        return new

    def fields(self) -> dict[str, object]:
        """Return the fields of a `ConsensusParams` message."""
        return {
            "block": {"max_bytes": self.max_bytes, "max_gas": self.max_gas},
            "evidence": {
                "max_age_num_blocks": self.max_age_num_blocks,
                "max_age_duration": time_of(self.max_age_duration_ns),
                "max_bytes": self.max_evidence_bytes,
            },
            "validator": {"pub_key_types": self.pub_key_types},
            "version": {"app": self.app_version},
        }


class State(msgspec.Struct, frozen=True, array_like=True):
    """The state after a block, or after `InitChain`."""

    height: int
    app_hash: bytes | None
    """None while it is unknown: in 0.34 it comes from `Commit`, but the rest must be stored before that."""
    results_hash: bytes
    """The hash of the results in the last block that had transactions."""
    parameters: Parameters
    last_validators: ValidatorSet
    """The validators of this block."""
    validators: ValidatorSet
    """The validators of the next block."""
    next_validators: ValidatorSet
    """The validators of the block after the next."""
    results_height: int = 0
    """The height of the last block that had transactions."""
    app_version: int = 0
    """The version in the next header. It comes from `Info`, until the application returns any parameters."""

    def commitment(self) -> bytes:
        """Return the chain's app hash, which also certifies the parameters and results. An empty block keeps it.

        It begins with the application's hash, so that operators can recognize that in an error.
        """
        agreed = self.app_hash, self.results_hash, self.results_height, self.parameters, self.app_version
        return (self.app_hash or b"")[:32] + sha256(msgspec.msgpack.encode(agreed)).digest()

    def executed(self, retain_height: int = 0) -> Executed:
        """Return this state as a result, which the next block's certificate proves.

        It leaves the chain's payload limit at `MAX_BLOCK_BYTES`. A new limit would apply two blocks later, but
        `block.max_bytes` applies to the next block, so the node enforces that parameter itself.
        """
        change = None if self.next_validators == self.validators else self.next_validators.powers
        return Executed(self.height, self.commitment(), validators=change, retain_height=retain_height)

    def restarted(self, chain: Genesis) -> "State":
        """Return this state with the validators of the genesis that follows it. A pending update applies to them."""
        now, later = self.validators.powers, self.next_validators.powers
        changes = {key: later.get(key, 0) for key in now | later if later.get(key) != now.get(key)}
        powers = chain.validator_set.powers | changes | dict.fromkeys(chain.excluded, 0)
        following = ValidatorSet.of(powers) if any(powers.values()) else chain.validator_set
        return replace(self, validators=chain.validator_set, next_validators=following)

    def after(
        self, app_hash: bytes | None, results: Sequence[Message], updates: Message, excluded: Collection[bytes] = ()
    ) -> "State":
        """Return the state after the next block, given its results and updates. Those for excluded keys are ignored.

        Raises:
            ApplicationError: An update is invalid or is not supported.
        """
        try:
            parameters = self.parameters.updated(updates.consensus_param_updates)
            changes = [each for each in updates.validator_updates if each.pub_key.ed25519 not in excluded]
            following = updated_validators(self.next_validators, changes)
        except ValueError as error:
            raise ApplicationError(f"the updates of block {self.height + 1} are invalid: {error}") from None
        return State(
            self.height + 1,
            app_hash,
            results_hash(results) if results else self.results_hash,
            parameters,
            self.validators,
            self.next_validators,
            following,
            self.height + 1 if results else self.results_height,
            parameters.app_version if updates.HasField("consensus_param_updates") else self.app_version,
        )


def updated_validators(before: ValidatorSet | None, updates: Iterable[Message]) -> ValidatorSet:
    """Apply `ValidatorUpdate` messages, in which the power 0 removes a validator.

    Raises:
        ValueError: An update or the resulting set is invalid.
    """
    changes: dict[bytes, int] = {}
    for update in updates:
        key = update.pub_key.ed25519
        if not key:
            raise ValueError("key types other than ed25519 are not supported")
        if len(key) == _KEY_BYTES and not _is_usable(key):
            # CometBFT takes any 32 bytes, so an application may pass on whatever a user has sent.
            _logger.warning("ignoring the validator %s, because anyone can forge its signatures", key.hex())
            continue
        if key in changes:
            raise ValueError(f"validator {key.hex():.64} is listed twice")
        if update.power == 0 and key not in (before or ()):
            raise ValueError(f"validator {key.hex():.64} has the power 0, but is not in the set")
        changes[key] = update.power
    if before is not None and not changes:
        return before
    return ValidatorSet.of((before.powers if before else {}) | changes)


def _is_usable(key: bytes) -> bool:
    try:
        ValidatorSet.of({key: 1})
    except ValueError:
        return False
    return True


def address_of(key: bytes) -> bytes:
    """Return the 20-byte address of a public key."""
    return sha256(key).digest()[:20]


@lru_cache(maxsize=4)
def in_order(validators: ValidatorSet) -> tuple[tuple[bytes, bytes, int], ...]:
    """List each validator's key, address and power in CometBFT's order: by descending power, and then by address."""
    listed = ((key, address_of(key), power) for key, power in validators.stakes)
    return tuple(sorted(listed, key=lambda each: (-each[2], each[1])))
