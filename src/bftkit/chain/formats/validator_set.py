"""The validators of a height, with their voting powers."""

from collections.abc import Iterable, Mapping
from functools import cached_property
from hashlib import sha256
from operator import lt
from typing import Annotated

from msgspec import Meta, Struct

from bftkit.chain.formats.encoding import hash_of
from bftkit.core.bounds import MAX_POWER, Power, PublicKey
from bftkit.core.engine import EngineSpec
from bftkit.core.ids import MAX_MEMBERS, PUBLIC_KEY_BYTES
from bftkit.core.public_key import SMALL_ORDER_KEYS, public_key_problem
from bftkit.core.quorum import FaultModel, Quorum


def short(key: bytes) -> str:
    """Abbreviate a public key or a hash for a message."""
    return key.hex()[:12]


class ValidatorSet(Struct, frozen=True, array_like=True, forbid_unknown_fields=True, dict=True):
    """Between 1 and 256 validators, whose powers add up to at most 2**60, and the rule by which they certify.

    Attributes:
        stakes: Each validator's Ed25519 public key and voting power, in ascending order of keys.
        majority: Whether more than half of the power certifies a block, instead of more than two thirds.

            Such a chain trusts its validators: a single Byzantine one can fork it. See `Genesis.majority_engines`.

    Raises:
        ValueError: The set is empty, too large or unsorted, or a key or a power is invalid.
    """

    stakes: Annotated[tuple[tuple[PublicKey, Power], ...], Meta(max_length=MAX_MEMBERS)]
    majority: bool = False

    def __post_init__(self) -> None:
        if not 0 < len(self.stakes) <= MAX_MEMBERS:
            raise ValueError(f"a chain needs 1 to {MAX_MEMBERS} validators with power, not {len(self.stakes)}")
        # Peers choose how many sets are decoded, so a valid one is checked without a loop in Python.
        keys, powers = zip(*self.stakes, strict=True)
        if not all(map(lt, keys, keys[1:], strict=False)):
            raise ValueError("the keys of the validators must be distinct and in ascending order")
        if set(map(len, keys)) != {PUBLIC_KEY_BYTES} or not SMALL_ORDER_KEYS.isdisjoint(keys):
            key = next(filter(public_key_problem, keys))
            raise ValueError(f"validator {short(key)}: {public_key_problem(key)}")
        if set(map(type, powers)) != {int} or min(powers) < 1:
            key, power = next((key, power) for key, power in self.stakes if type(power) is not int or power < 1)
            raise ValueError(f"validator {short(key)}: a power must be an integer of at least 0, not {power!r}")
        if sum(powers) > MAX_POWER:
            raise ValueError("the total voting power must be at most 2**60; scale the powers down")

    @classmethod
    def of(cls, powers: Mapping[bytes, int]) -> ValidatorSet:
        """Build a set from a mapping.

        Args:
            powers: The voting power of each public key. Keys with power 0 are left out.

        Returns:
            The validator set.

        Raises:
            ValueError: The mapping does not describe a valid set.
        """
        given: object = powers
        if not isinstance(given, Mapping) or any(type(key) is not bytes for key in given):
            raise ValueError("the validators must be a mapping from public keys, as bytes, to powers")
        return cls(tuple(sorted((key, power) for key, power in powers.items() if type(power) is not int or power)))

    def __contains__(self, key: bytes) -> bool:
        return key in self.indices

    @property
    def powers(self) -> dict[bytes, int]:
        """A new dictionary with the voting power of each public key."""
        return dict(self.stakes)

    @cached_property
    def keys(self) -> tuple[bytes, ...]:
        """The public keys, in ascending order."""
        return tuple(key for key, _ in self.stakes)

    @cached_property
    def indices(self) -> Mapping[bytes, int]:
        """The position of each public key in `keys`, which is also its index in the engine."""
        return {key: index for index, key in enumerate(self.keys)}

    @cached_property
    def hash(self) -> bytes:
        """The 32-byte hash that headers and results contain."""
        return hash_of("validators", self)

    @cached_property
    def quorum(self) -> Quorum:
        """The thresholds, which are those for Byzantine faults with every engine unless `majority` is set."""
        return Quorum.of(self.fault_model, [power for _, power in self.stakes])

    @property
    def fault_model(self) -> FaultModel:
        """The faults despite which these validators cannot certify two blocks at one height."""
        return FaultModel.CRASH if self.majority else FaultModel.BYZANTINE

    def by_power(self, keys: Iterable[bytes], seed: int) -> list[bytes]:
        """Shuffle validators, so that each is about as likely to come first as its share of the power.

        Args:
            keys: Public keys in this set.
            seed: A number that determines the order.

        Returns:
            The keys in their new order.
        """
        salt = hash_of("order", seed)
        powers = self.quorum.powers
        indices = self.indices
        return sorted(keys, key=lambda key: int.from_bytes(sha256(salt + key).digest()) // powers[indices[key]])

    def is_supermajority(self, keys: Iterable[bytes]) -> bool:
        """Check whether keys hold more than two thirds of the power.

        Args:
            keys: Public keys. A repeated key counts once, and a key outside the set does not count.

        Returns:
            Whether their power is more than two thirds of the total.
        """
        return self.quorum.is_supermajority(self._indices_of(keys))

    def is_quorum(self, keys: Iterable[bytes], following: ValidatorSet | None = None) -> bool:
        """Check whether the votes of these keys make a certificate.

        Args:
            keys: Public keys, as for `is_supermajority`.
            following: The validators after the block, if they differ.

        Returns:
            Whether the keys hold more than two thirds of the power. More than half is enough if the validators on both
            sides of the block certify by majority. So the same validators cannot certify two exits from such an epoch
            at one height.
        """
        if self.majority and (following is None or following.majority):
            return self.quorum.is_quorum(self._indices_of(keys))
        return self.is_supermajority(keys)

    def quorum_under(self, engine: EngineSpec | None) -> Quorum:
        """Compute the thresholds with which an engine orders these validators' blocks.

        Args:
            engine: The engine, or None if it is not installed here.

        Returns:
            `quorum`, or stricter thresholds if the engine declares a lower fault bound.
        """
        if engine is None or engine.fault_bound is None:
            return self.quorum
        return Quorum.of(self.fault_model, self.quorum.powers, engine.fault_bound)

    def can_make_blocks(self, keys: Iterable[bytes], engine: EngineSpec | None) -> bool:
        """Check whether some validators are enough to order and to certify blocks.

        Args:
            keys: Public keys, as for `is_supermajority`.
            engine: The engine, as for `quorum_under`.

        Returns:
            Whether the engine tolerates the absence of all the others.
        """
        absent = self.quorum.others(self._indices_of(keys))
        return self.quorum_under(engine).tolerates(absent)

    def includes_correct(self, keys: Iterable[bytes]) -> bool:
        """Check whether keys hold more power than Byzantine validators may.

        Args:
            keys: Public keys, as for `is_supermajority`.

        Returns:
            Whether they hold at least a third of the power or, with `majority`, any power.
        """
        return self.quorum.includes_correct(self._indices_of(keys))

    def _indices_of(self, keys: Iterable[bytes]) -> list[int]:
        indices = self.indices
        return [indices[key] for key in keys if key in indices]
