"""Vote extensions: what each validator adds to its vote, what it signs, and a set of them in a payload."""

import re
from collections.abc import Callable, Iterator
from dataclasses import dataclass, field
from hashlib import sha256
from itertools import pairwise
from typing import Annotated

from msgspec import Meta

from bftkit.chain.formats.block import BlockResult, Signature
from bftkit.chain.formats.encoding import encode
from bftkit.chain.formats.validator_set import ValidatorSet, short
from bftkit.core.bounds import WireStruct
from bftkit.core.codec import Codec
from bftkit.core.ids import MAX_MEMBERS, MemberIndex
from bftkit.core.statement import VerifySignature
from bftkit.errors import InvalidExtensions, MalformedMessage

MAX_EXTENSION_BYTES = 32 << 10
"""Maximum length of one validator's extension."""

OVERHEAD_BYTES = 120
"""What an encoded set has at most for each validator, besides its data."""

ExtensionData = Annotated[bytes, Meta(max_length=MAX_EXTENSION_BYTES)]

_COMETBFT_START = re.compile(rb"[\x01-\x7f][\x0a\x11]|[\x80-\xff]{1,2}[\x01-\x7f][\x0a\x11]")
"""A length, and the tag of the extension or, if that is empty, of the height. None of our own kinds starts so."""


@dataclass(frozen=True)
class ExtensionRules:
    """How an application's extensions differ from the usual ones, as its attribute `extension_rules`.

    Attributes:
        applies: Returns whether the block at a height has extensions. It is called often and in the event loop, about
            a block that the application has executed, and must give the same answer on all nodes.
        as_cometbft: Whether to keep CometBFT's rules, as the adapter for ABCI does.

            The validators then sign its `CanonicalVoteExtension`, and an extension counts only with its vote. It is
            judged only before its block's commit. `propose` gets unjudged ones if the others are too few or too long,
            and less than a quorum in place of None. The chain must have no `majority_engines`.

            `extend` is never cancelled, and its exception stops the node. `validate_extension` first gets the
            validator's own data, without a signature. While it refuses that, the validator does not vote, and calls
            `extend` again after each leader timeout, unless the others' extensions are enough. It then sends an empty
            one.
    """

    applies: Callable[[int], bool] = field(default_factory=lambda: lambda _height: True)
    as_cometbft: bool = False


@dataclass(frozen=True)
class Extension:
    """One validator's data for one block.

    Attributes:
        height: The block's height.
        block_hash: The block's hash.
        validator: The validator's public key.
        power: Its voting power at that block.
        data: What its `extend` has returned, or empty bytes if that has failed.
        signature: Its signature.
    """

    height: int
    block_hash: bytes = field(repr=False)
    validator: bytes
    power: int
    data: bytes
    signature: bytes = field(repr=False)


class _Encoded(WireStruct, frozen=True):
    """A set in a payload, which is a stored format. It has the validators, so that its check needs no state."""

    validators: ValidatorSet
    extensions: Annotated[tuple[tuple[MemberIndex, ExtensionData, Signature], ...], Meta(max_length=MAX_MEMBERS)]


_CODEC: Codec[_Encoded] = Codec(_Encoded)


@dataclass(frozen=True)
class Extensions:
    """The extensions of a quorum of one block's validators. Iterate over it to get each `Extension`.

    Attributes:
        validators: All validators of that block.
        items: The extensions, in ascending order of keys.
    """

    validators: ValidatorSet = field(repr=False)
    items: tuple[Extension, ...]

    def __iter__(self) -> Iterator[Extension]:
        return iter(self.items)

    def __len__(self) -> int:
        return len(self.items)

    def encode(self) -> bytes:
        """Encode the set for a payload, in which `verify_extensions` checks it.

        Returns:
            The data, with up to 120 further bytes for each validator.
        """
        indices = self.validators.indices
        listed = tuple((indices[each.validator], each.data, each.signature) for each in self.items)
        return _CODEC.encode(_Encoded(self.validators, listed))


def extension_bytes(genesis_hash: bytes, height: int, block_hash: bytes, data: bytes) -> bytes:
    """Return the bytes that a validator signs for its extension."""
    return encode("extension", genesis_hash, height, block_hash, sha256(data).digest())


def cometbft_extension_bytes(chain_id: str, height: int, data: bytes) -> bytes:
    """Return CometBFT's `CanonicalVoteExtension` for round 0, after its length. Protobuf omits what is empty."""
    name = chain_id.encode()
    message = (b"\x0a" + _varint(len(data)) + data if data else b"") + b"\x11" + height.to_bytes(8, "little")
    message += b"\x22" + _varint(len(name)) + name
    return _varint(len(message)) + message


def is_cometbft_extension(data: bytes) -> bool:
    """Return whether bytes can only be taken for such a message. CometBFT's votes and proposals start otherwise."""
    start = _COMETBFT_START.match(data)
    return start is not None and start[0][:-1] == _varint(len(data) - start.end() + 1)


def _varint(number: int) -> bytes:
    return bytes([number]) if number < 0x80 else bytes([number & 0x7F | 0x80]) + _varint(number >> 7)


def checked_extensions(data: bytes, result: BlockResult, verify: VerifySignature) -> Extensions:
    """Decode a set, and raise `InvalidExtensions` unless a quorum of a result's validators has signed it."""
    try:
        encoded = _CODEC.decode(data)
    except MalformedMessage as error:
        raise InvalidExtensions(f"the extensions are malformed: {error}") from None
    validators = encoded.validators
    indices = [index for index, _, _ in encoded.extensions]
    if validators.hash != result.validators_hash:
        raise InvalidExtensions(f"the extensions name other validators than those of block {result.height}")
    if any(earlier >= later for earlier, later in pairwise([*indices, len(validators.keys)])):
        raise InvalidExtensions("the extensions are not those of distinct validators in ascending order")
    if not validators.quorum.is_quorum(indices):
        raise InvalidExtensions("the extensions are not those of a quorum")
    items = tuple(
        Extension(result.height, result.block_hash, *validators.stakes[index], each, signature)
        for index, each, signature in encoded.extensions
    )
    for each in sorted(items, key=lambda each: -each.power):  # a forgery may begin with many light validators
        signed = extension_bytes(result.genesis_hash, result.height, result.block_hash, each.data)
        if not verify(each.validator, signed, each.signature):
            raise InvalidExtensions(f"{short(each.validator)} has not signed this extension for block {result.height}")
    return Extensions(validators, items)
