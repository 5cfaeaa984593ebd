"""What all nodes agree on after a block, besides the application's own state, and the rules that change it.

The chain's app hash covers this state, so that a snapshot proves it. It covers neither the height nor the time, because
each block would then need another to certify its result, and an idle chain would never stop.
"""

import logging
from collections.abc import Collection, Iterable, Mapping, Sequence
from functools import lru_cache
from hashlib import sha256, sha512

import msgspec
from msgspec.structs import replace

from bftkit import ApplicationError
from bftkit.apps.abci.hashes import results_hash
from bftkit.apps.abci.messages import Message, text, time_of, unknown_fields, unknown_values
from bftkit.chain import Executed, Genesis, ValidatorSet
from bftkit.core.bounds import MAX_POWER
from bftkit.core.ids import MAX_MEMBERS

MAX_BLOCK_BYTES = 8 << 20
"""The size of the largest payload, even if the consensus parameters allow more."""

MAX_BLOCK_TRANSACTIONS = 50_000
"""The most transactions in a block, which bounds the work for a block of empty ones."""

EVIDENCE_MAX_AGE = 100
"""Number of blocks within which an equivocation can be reported. Every node keeps that many headers."""

_INT64 = range(-(2**63), 2**63)
_KEY_BYTES, _SECP256K1_BYTES = 32, 33
_HEADER_BYTES, _VOTE_BYTES = 731, 111
"""What CometBFT reserves of `block.max_bytes` for all but the transactions: once, and for each validator."""
_Stakes = tuple[tuple[bytes, int], ...]
_logger = logging.getLogger("bftkit.abci")


class Parameters(msgspec.Struct, frozen=True, array_like=True):
    """The consensus parameters that a node acts on, with the defaults of CometBFT 0.38.

    The genesis and each app hash cover this encoding, so no field can be added.
    """

    max_bytes: int = 22_020_096
    max_gas: int = -1
    max_age_num_blocks: int = 100_000
    max_age_duration_ns: int = 48 * 3_600 * 10**9
    max_evidence_bytes: int = 1_048_576
    pub_key_types: tuple[str, ...] = ("ed25519",)
    app_version: int = 0
    vote_extensions_enable_height: int = 0

    def updated(self, updates: Message) -> Parameters:
        """Replace each group of parameters that a `ConsensusParams` message has.

        CometBFT checks further ranges, though not in the response to `InitChain`. Values outside them do no harm here.

        Raises:
            ValueError: A value is invalid.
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
        if updates.HasField("abci"):
            new = replace(new, vote_extensions_enable_height=updates.abci.vote_extensions_enable_height)
        if new.max_bytes == 0 or new.max_bytes < -1:
            raise ValueError("block.max_bytes must be positive or -1")
        if new.max_age_duration_ns not in _INT64:
            raise ValueError("evidence.max_age_duration must be a 64-bit number of nanoseconds")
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
            "abci": {"vote_extensions_enable_height": self.vote_extensions_enable_height},
        }


class OtherParameters(msgspec.Struct, frozen=True, array_like=True):
    """The consensus parameters that a node only reports. No hash covers them, so a snapshot cannot prove them."""

    authority: str = ""
    """The account that governs the application, since CometBFT 0.39."""
    unknown: tuple[str, ...] = ()
    """The fields that the application has set and this node does not know, such as "7" or "block.3"."""

    def updated(self, updates: Message) -> OtherParameters:
        """Replace each group of parameters that a `ConsensusParams` message has."""
        groups = {field.name for field, _ in updates.ListFields()}
        groups |= {str(number) for number, _ in unknown_values(updates)}
        kept = [path for path in self.unknown if path.partition(".")[0] not in groups]
        authority = text(updates.authority.authority) if "authority" in groups else self.authority
        return OtherParameters(authority, tuple(sorted(kept + unknown_fields(updates))))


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
    named: _Stakes = ()
    """All validators that the application has named for that block, if `next_validators` cannot hold them."""
    lacks_validators: bool = False
    """Whether `validators` cannot hold those that the application has named for the next block."""
    other_parameters: OtherParameters = OtherParameters()

    def certified(self) -> State:
        """Return this state without what no certificate proves."""
        return replace(self, other_parameters=OtherParameters())

    def unsupported(self) -> list[tuple[int, str]]:
        """List what the application has set and a node cannot do, each with the first block that needs it."""
        found = []
        if self.lacks_validators or self.named:
            feature = f"more than {MAX_MEMBERS} validators, or validators without an ed25519 key,"
            found.append((self.height + (1 if self.lacks_validators else 2), feature))
        if unknown := self.other_parameters.unknown:
            found.append((self.height + 1, f"unknown consensus parameters (field {', '.join(unknown)})"))
        return found

    def warnings(self) -> list[str]:
        """Describe what stops the chain at a later block, or may do so."""
        found = [
            f"{feature} are not supported, but the application needs them "
            + (f"from block {height}" if height > self.height + 1 else "now")
            for height, feature in self.unsupported()
        ]
        if set(self.parameters.pub_key_types) - {"ed25519"}:
            found.append("validators without an ed25519 key are not supported, but pub_key_types allows them")
        return found

    @property
    def max_transaction_bytes(self) -> int:
        """The size that the next block's transactions may have, each with its tag and length."""
        if (max_bytes := self.parameters.max_bytes) == -1:
            return MAX_BLOCK_BYTES
        return min(max(0, max_bytes - _HEADER_BYTES - _VOTE_BYTES * len(self.validators.keys)), MAX_BLOCK_BYTES)

    def commitment(self) -> bytes:
        """Return the chain's app hash, which also certifies the parameters and results. An empty block keeps it.

        It begins with the application's hash, so that operators can recognize that in an error.
        """
        agreed = self.app_hash, self.results_hash, self.results_height, self.parameters, self.app_version
        left_out = self.named, self.lacks_validators
        return (self.app_hash or b"")[:32] + sha256(msgspec.msgpack.encode((*agreed, *left_out))).digest()

    def executed(self, retain_height: int = 0) -> Executed:
        """Return this state as a result, which the next block's certificate proves.

        It leaves the chain's payload limit at `MAX_BLOCK_BYTES`. A new limit would apply two blocks later, but
        `block.max_bytes` applies to the next block, so the node enforces that parameter itself.
        """
        change = None if self.next_validators == self.validators else self.next_validators.powers
        return Executed(self.height, self.commitment(), validators=change, retain_height=retain_height)

    def restarted(self, chain: Genesis) -> State:
        """Return this state with the validators of the genesis that follows it. A pending update applies to them."""
        now, later = self.validators.powers, self.next_validators.powers
        changes = {key: later.get(key, 0) for key in now | later if later.get(key) != now.get(key)}
        powers = chain.validator_set.powers | changes | dict.fromkeys(chain.excluded, 0)
        following = ValidatorSet.of(powers) if any(powers.values()) else chain.validator_set
        left_out = {key: power for key, power in self.named if key not in later and key not in chain.excluded}
        named = tuple(sorted((left_out | following.powers).items())) if left_out else ()
        return replace(self, validators=chain.validator_set, next_validators=following, named=named)

    def after(
        self, app_hash: bytes | None, results: Sequence[Message], updates: Message, excluded: Collection[bytes] = ()
    ) -> State:
        """Return the state after the next block, given its results and updates. Those for excluded keys are ignored.

        Raises:
            ApplicationError: An update is invalid.
        """
        try:
            parameters = self.parameters.updated(updates.consensus_param_updates)
            changes = [each for each in updates.validator_updates if each.pub_key.ed25519 not in excluded]
            following, named = self.next_validators, self.named
            if changes:
                following, named = updated_validators(dict(named or following.stakes), changes, following)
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
            named,
            bool(self.named),
            self.other_parameters.updated(updates.consensus_param_updates),
        )


def updated_validators(
    before: Mapping[bytes, int], updates: Iterable[Message], running: ValidatorSet | None = None
) -> tuple[ValidatorSet, _Stakes]:
    """Apply `ValidatorUpdate` messages, in which the power 0 removes a validator.

    Returns:
        The most powerful validators with an ed25519 key, or `running` if there is none, and all validators if they
        differ from those.

    Raises:
        ValueError: An update or the resulting set is invalid.
    """
    changes: dict[bytes, int] = {}
    for update in updates:
        key = _name_of(update.pub_key)
        if len(key) == _KEY_BYTES and not _is_usable(key):
            # CometBFT takes any 32 bytes, so an application may pass on whatever a user has sent.
            _logger.warning("ignoring the validator %s, because anyone can forge its signatures", key.hex())
            continue
        if key in changes:
            raise ValueError(f"validator {key.hex()} is listed twice")
        if update.power < 0:
            raise ValueError(f"validator {key.hex()} must have a power of at least 0")
        if update.power == 0 and key not in before:
            raise ValueError(f"validator {key.hex()} has the power 0, but is not in the set")
        changes[key] = update.power
    named = tuple(sorted(each for each in {**before, **changes}.items() if each[1]))
    if not 0 < sum(power for _, power in named) <= MAX_POWER:
        raise ValueError("the total voting power must be positive, and at most 2**60")
    usable = sorted((each for each in named if len(each[0]) == _KEY_BYTES), key=lambda each: -each[1])
    validators = ValidatorSet.of(dict(usable[:MAX_MEMBERS])) if usable else running
    if validators is None:
        raise ValueError("no validator has an ed25519 key, and other types are not supported")
    return validators, () if validators.stakes == named else named


def _name_of(key: Message) -> bytes:
    """Return what identifies a `PublicKey` of any type, even an unknown one. Only an ed25519 key's name has 32 bytes.

    Raises:
        ValueError: The key is empty, or is a malformed ed25519 key.
    """
    if len(key.ed25519) == _KEY_BYTES:
        return bytes(key.ed25519)
    if key.ed25519 or not key.ByteSize():
        raise ValueError("a key must be an ed25519 key of 32 bytes, or have another type")
    if len(key.secp256k1) == _SECP256K1_BYTES:  # stored app hashes cover this form
        return bytes(key.secp256k1)
    return sha512(key.SerializeToString()).digest()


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
