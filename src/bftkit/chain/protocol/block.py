"""Blocks, headers, finality certificates and evidence, and the bytes that validators sign."""

import json
from collections.abc import Mapping
from functools import cached_property, lru_cache
from hashlib import sha256
from itertools import pairwise
from typing import Annotated, Any, Literal

from msgspec import Meta, Struct

from bftkit.chain.protocol.encoding import encode, hash_of
from bftkit.chain.protocol.validator_set import ValidatorSet, short
from bftkit.core.bounds import MAX_NAME, Digest, Name, Number, Positive, PublicKey, WireStruct
from bftkit.core.ids import MAX_MEMBERS, SIGNATURE_BYTES
from bftkit.core.statement import VerifySignature

MAX_PAYLOAD_BYTES = 16 << 20
"""Highest value of `Genesis.max_payload_bytes`."""

MAX_APP_HASH_BYTES = 64
"""Maximum length of an app hash."""

MAX_OPTIONS_BYTES = 1_024
"""Maximum length of an engine's options as JSON."""

MAX_EVIDENCE = 16
"""Maximum number of pieces of evidence in one block."""

Signature = Annotated[bytes, Meta(min_length=SIGNATURE_BYTES, max_length=SIGNATURE_BYTES)]
"""An Ed25519 signature."""

Kind = Literal["proposal", "vote"]
"""What a validator signs at most once for each height."""


@lru_cache(maxsize=16)  # all validators sign the same bytes
def signed_bytes(kind: Kind, chain_id: str, height: int, block_hash: bytes) -> bytes:
    """Return the bytes that a validator signs to propose a block, or to vote for its finality."""
    return encode(kind, chain_id, height, block_hash)


class EngineChoice(WireStruct, frozen=True):
    """An engine and its options."""

    name: Name
    """The name of the engine's plugin."""
    options: Annotated[str, Meta(max_length=MAX_OPTIONS_BYTES)] = "{}"
    """A JSON object with sorted keys. An option that is missing has its default."""

    @classmethod
    def of(cls, name: str, options: Mapping[str, Any] | None = None) -> "EngineChoice":
        """Encode an engine's name and options. The engine need not be installed.

        Args:
            name: The name of the engine's plugin.
            options: The options that differ from the engine's defaults.

        Returns:
            The choice.

        Raises:
            ValueError: The name is not a short string, or the options are too long or are not JSON values.
        """
        if type(name) is not str or not 0 < len(name) <= MAX_NAME or not name.isprintable():
            raise ValueError(f"an engine must be given by the name of its plugin, not {name!r}")
        try:
            text = json.dumps(dict(options or {}), sort_keys=True, separators=(",", ":"), allow_nan=False)
        except (TypeError, ValueError) as error:
            raise ValueError(f"the options of {name} must be a mapping of JSON values: {error}") from None
        if len(text) > MAX_OPTIONS_BYTES:
            raise ValueError(f"the options of {name} have {len(text):,} bytes, but the limit is {MAX_OPTIONS_BYTES:,}")
        return cls(name, text)

    def __str__(self) -> str:
        return self.name if self.options == "{}" else f"{self.name} {self.options}"


class Certificate(WireStruct, frozen=True):
    """Proof that a block is final: the votes of validators with more than two thirds of the power.

    Validators may hold different certificates for one block. Only `Block.parent_certificate` is agreed.
    """

    height: Number
    """The block's height."""
    block_hash: Digest
    """The block's hash."""
    votes: Annotated[tuple[tuple[PublicKey, Signature], ...], Meta(max_length=MAX_MEMBERS)]
    """Each voter's public key and signature, in ascending order of keys."""

    @property
    def signers(self) -> tuple[bytes, ...]:
        """The public keys of the voters."""
        return tuple(key for key, _ in self.votes)


def certificate_problem(
    certificate: Certificate, chain_id: str, validators: ValidatorSet, verify: VerifySignature
) -> str | None:
    """Return why a certificate does not prove finality, or None. Every vote must be valid, also a surplus one."""
    signers = certificate.signers
    if any(earlier >= later for earlier, later in pairwise(signers)) or any(key not in validators for key in signers):
        return "its signers are not distinct validators in ascending order"
    if not validators.is_supermajority(signers):
        return "its signers do not hold more than two thirds of the power"
    data = signed_bytes("vote", chain_id, certificate.height, certificate.block_hash)
    forged = next((key for key, signature in certificate.votes if not verify(key, data, signature)), None)
    return None if forged is None else f"the signature of {short(forged)} is invalid"


class Evidence(WireStruct, frozen=True):
    """Proof of equivocation: one validator proposed two blocks, or voted for two blocks, at one height."""

    validator: PublicKey
    """The offender's public key."""
    height: Positive
    """The height of the two blocks."""
    kind: Kind
    """Either "proposal" or "vote"."""
    first: tuple[Digest, Signature]
    """The lower block hash, with the offender's signature."""
    second: tuple[Digest, Signature]
    """The higher block hash, with the offender's signature."""


class SwapRequest(WireStruct, frozen=True):
    """A validator's signed request for the engine that its configuration names."""

    validator: PublicKey
    """The validator's public key."""
    height: Number
    """The validator's last final block when it signed."""
    engine: EngineChoice
    """The requested engine and options."""
    version: Name
    """The installed version of the engine, because different versions cannot run together."""
    signature: Signature
    """The validator's signature."""


def request_bytes(chain_id: str, height: int, engine: EngineChoice, version: str) -> bytes:
    """Return the bytes that a validator signs to request a hot swap."""
    return encode("swap", chain_id, height, engine, version)


class Header(Struct, frozen=True, array_like=True, forbid_unknown_fields=True, dict=True):
    """The part of a block that a certificate signs, and that is enough to follow the validators."""

    chain_id: Name
    """The chain's identifier."""
    height: Positive
    """The block's height."""
    time_ms: Number
    """The proposer's time in Unix milliseconds. It is later than the parent's, and was not far ahead of the voters'."""
    proposer: PublicKey
    """The proposer's public key."""
    parent_hash: Digest
    """The parent's hash or, in the first block, the hash of the genesis."""
    payload_hash: Digest
    """The SHA-256 digest of the payload."""
    consensus_hash: Digest
    """The hash of the parent's certificate, the evidence and the swap requests."""
    app_hash: Annotated[bytes, Meta(max_length=MAX_APP_HASH_BYTES)]
    """The application's hash after the parent."""
    validators_hash: Digest
    """The hash of the validators that certify this block."""
    state_hash: Digest
    """The hash of the consensus state after the parent, with which a node starts from a snapshot."""
    engine: EngineChoice
    """The engine that ordered this block."""
    engine_version: Name
    """The version of the engine for the next block, which the voters have installed."""
    next_validators: ValidatorSet | None = None
    """The validators from the next block on, or None if they stay the same."""
    next_engine: EngineChoice | None = None
    """The engine from the next block on, or None if it stays the same."""

    @cached_property
    def hash(self) -> bytes:
        """The block's 32-byte hash."""
        *fixed, validators, engine = (getattr(self, name) for name in self.__struct_fields__)
        optional = (() if value is None else (value,) for value in (validators, engine))
        return hash_of("header", *fixed, *optional)


class Block(WireStruct, frozen=True):
    """A header, the application's payload, and what the application learns about consensus."""

    header: Header
    """The block's header."""
    payload: Annotated[bytes, Meta(max_length=MAX_PAYLOAD_BYTES)]
    """The bytes that the proposer's `propose` returned, or empty bytes if it returned None."""
    parent_certificate: Certificate
    """All votes for the parent that the proposer had received. In the first block it has no votes."""
    evidence: Annotated[tuple[Evidence, ...], Meta(max_length=MAX_EVIDENCE)] = ()
    """Verified proofs of equivocation that no earlier block contains."""
    swap_requests: Annotated[tuple[SwapRequest, ...], Meta(max_length=MAX_MEMBERS)] = ()
    """The requests that justify `header.next_engine`, unless the application asked for that engine."""

    @property
    def hash(self) -> bytes:
        """The header's 32-byte hash."""
        return self.header.hash

    @property
    def height(self) -> int:
        """The block's height."""
        return self.header.height

    @property
    def time_ms(self) -> int:
        """The block's time in Unix milliseconds."""
        return self.header.time_ms

    @property
    def proposer(self) -> bytes:
        """The proposer's public key."""
        return self.header.proposer

    def matches_header(self) -> bool:
        """Check the rest of the block against the hashes in its header.

        Returns:
            Whether a certificate for the header also proves the payload, the votes and the evidence.
        """
        hashes = body_hashes(self.payload, self.parent_certificate, self.evidence, self.swap_requests)
        return hashes == (self.header.payload_hash, self.header.consensus_hash)


def body_hashes(
    payload: bytes, parent: Certificate, evidence: tuple[Evidence, ...], requests: tuple[SwapRequest, ...]
) -> tuple[bytes, bytes]:
    """Return the `payload_hash` and the `consensus_hash` of a block with these parts."""
    return sha256(payload).digest(), hash_of("consensus", parent, evidence, requests)


class FinalBlock(WireStruct, frozen=True):
    """A block with a certificate for it."""

    block: Block
    certificate: Certificate
