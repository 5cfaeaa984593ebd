"""CometBFT's `genesis.json`, and the JSON forms of keys, times and parameters that it shares with the RPC."""

import re
from base64 import b64decode, b64encode
from collections.abc import Iterator, Mapping
from dataclasses import dataclass, field, replace
from datetime import UTC, datetime, timedelta
from hashlib import sha256
from typing import Annotated, Any

import msgspec

from bftkit import ConfigurationError, SigningKey
from bftkit.apps.abci.client import Version
from bftkit.apps.abci.messages import Request, time_of
from bftkit.apps.abci.state import EVIDENCE_MAX_AGE, MAX_BLOCK_BYTES, Parameters, address_of, in_order
from bftkit.chain import Genesis, ValidatorSet

PUBLIC_KEY_TYPE = "tendermint/PubKeyEd25519"

FIXED: Mapping[str, Any] = {
    "depth": 1,
    "majority_engines": (),
    "max_payload_bytes": MAX_BLOCK_BYTES,
    "evidence_max_age": EVIDENCE_MAX_AGE,
}
"""The values that the chain's genesis must have, because ABCI's heights, commits and evidence depend on them."""

_DIGEST, _IS_FOUNDED = "genesis_json", "founded"
"""The keys of the chain's `app_state`: the document's digest, and whether `InitChain` gets the chain's validators."""

_PARAMETERS = {
    "block": ("max_bytes", "max_gas", "time_iota_ms"),  # no application gets the last, which 0.34 has retired
    "evidence": ("max_age_num_blocks", "max_age_duration", "max_bytes"),
    "validator": ("pub_key_types",),
    "version": ("app", "app_version"),
    "abci": ("vote_extensions_enable_height",),
    "feature": ("vote_extensions_enable_height",),
    "authority": ("authority",),
}
"""The groups of consensus parameters up to CometBFT 0.40, and their fields."""

_Groups = dict[str, dict[str, Any] | None]
_ANY_VALIDATORS = ValidatorSet.of({SigningKey(bytes(32)).public_key: 1})
_EPOCH = datetime(1970, 1, 1, tzinfo=UTC)
_TIME = re.compile(r"(\d{4}-\d\d-\d\dT\d\d:\d\d:\d\d)(?:\.(\d{1,9}))?(Z|[+-]\d\d:\d\d)")


class Rules(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    """The optional object "bftkit" in `genesis.json`, which has the defaults for a new genesis.toml."""

    engine: str = "pbft"
    empty_blocks: bool = True
    block_interval_ms: int = 1_000


class TypedKey(msgspec.Struct, frozen=True):
    """A key in one of CometBFT's files."""

    type: str
    value: str

    def decode(self, expected: str) -> bytes:
        """Return the key's bytes, or raise ValueError if it has another type."""
        if self.type != expected:
            raise ValueError(f"key types other than ed25519 are not supported, but a key has the type {self.type!r}")
        return b64decode(self.value, validate=True)


class _Validator(msgspec.Struct, frozen=True):
    pub_key: TypedKey
    power: int
    address: str = ""


class _Consensus(msgspec.Struct, frozen=True):
    """Where the Cosmos SDK keeps two of CometBFT's fields, since its version 0.50."""

    params: _Groups | None = None
    validators: list[_Validator] | None = None


class _Document(msgspec.Struct, frozen=True):
    chain_id: str
    genesis_time: str
    initial_height: Annotated[int, msgspec.Meta(ge=0)] = 1
    consensus_params: _Groups | None = None
    validators: list[_Validator] | None = None
    app_hash: str | None = None
    app_state: msgspec.Raw = msgspec.Raw()
    consensus: _Consensus | None = None
    bftkit: Rules = Rules()
    app_name: Any = None
    app_version: Any = None
    """With `app_name`, the program that has written the file, according to the Cosmos SDK."""


@dataclass(frozen=True)
class GenesisDocument:
    """The content of `genesis.json`."""

    chain_id: str
    time_ns: int
    initial_height: int
    parameters: Parameters
    validators: ValidatorSet | None
    """None if the application names them in `InitChain`."""
    app_hash: bytes
    app_state: bytes
    """The JSON text as it is written, or nothing."""
    rules: Rules
    authority: str = ""
    """The consensus parameter that names the application's governing account."""
    dropped: tuple[str, ...] = field(default=(), compare=False)
    """The paths of the parameters and validators in the file that `InitChain` does not get."""
    unread: tuple[str, ...] = field(default=(), compare=False)
    """The file's other unknown keys, which the application may read itself."""

    def __post_init__(self) -> None:
        self.for_chain(_ANY_VALIDATORS)  # checks the ranges before `InitChain` has named the validators

    @classmethod
    def decode(cls, data: bytes) -> GenesisDocument:
        """Parse the file, in the format of CometBFT or of the Cosmos SDK.

        Raises:
            ValueError: The document is invalid, or asks for something that is not supported.
        """
        document = msgspec.json.decode(data, type=_Document, strict=False)
        sdk, app_hash = document.consensus or _Consensus(), document.app_hash or ""
        groups, powers = document.consensus_params or sdk.params or {}, {}
        for each in document.validators or sdk.validators or ():
            key = each.pub_key.decode(PUBLIC_KEY_TYPE)
            if key in powers or each.power < 1 or each.address.lower() not in ("", address_of(key).hex()):
                raise ValueError(f"validator {each.pub_key.value} is listed twice, has no power or has another address")
            powers[key] = each.power
        return cls(
            document.chain_id,
            _parse_time(document.genesis_time),
            document.initial_height or 1,
            _parse_parameters(groups),
            ValidatorSet.of(powers) if powers else None,
            b64decode(app_hash, validate=True) if document.consensus else bytes.fromhex(app_hash),
            bytes(document.app_state),
            document.bftkit,
            _parse_authority(groups),
            tuple(_dropped(document)),
            tuple(_unread(data)),
        )

    def as_json(self, version: Version) -> dict[str, Any]:
        """Return the document in the form of the file."""
        return {
            "genesis_time": format_time(self.time_ns),
            "chain_id": self.chain_id,
            "initial_height": str(self.initial_height),
            "consensus_params": parameters_json(self.parameters, self.authority, version),
            "validators": [
                {"address": address.hex().upper(), "pub_key": key_json(key), "power": str(power), "name": ""}
                for key, address, power in (in_order(self.validators) if self.validators else ())
            ],
            "app_hash": self.app_hash.hex().upper(),
            **({"app_state": msgspec.Raw(self.app_state)} if self.app_state else {}),
            "bftkit": self.rules,
        }

    def digest(self) -> bytes:
        """Return a hash of all that `InitChain` gets, and of the app hash. It ignores white space in `app_state`."""
        app_state = msgspec.json.format(self.app_state or b"null", indent=-1)
        start = self.chain_id, self.initial_height, self.time_ns, self.validators
        covered = *start, self.parameters, self.app_hash, app_state
        return sha256(msgspec.msgpack.encode((*covered, self.authority) if self.authority else covered)).digest()

    def covered_by(self, chain: Genesis) -> GenesisDocument | None:
        """Return the part of this document from which a chain has started, or None if it has started from another.

        A chain that has started without the authority must replay without it. Release 0.5.0 started all chains so.
        """
        without_authority = replace(self, authority="", dropped=(*self.dropped, "the parameter authority"))
        for candidate in (self, without_authority):
            if chain.app_state.get(_DIGEST) == candidate.digest().hex():
                return candidate
        return None

    def check_new_chain(self) -> None:
        """Raise ConfigurationError if a new chain would start without some of the file's parameters or validators."""
        if self.dropped:
            raise ConfigurationError(
                f"InitChain cannot get {', '.join(self.dropped)} of genesis.json; remove that or, to join a chain that "
                "has started from this file, copy its genesis.toml"
            )

    def warnings(self) -> list[str]:
        """Describe the parts of the file that have no effect on the chain."""
        dropped = [f"the chain has started without {each} of genesis.json" for each in self.dropped]
        return dropped + [f"this node does not know the key {each} of genesis.json" for each in self.unread]

    def values(self, *, is_founded: bool = False) -> dict[str, Any]:
        """Return the arguments of the chain's genesis, except for the validators."""
        return chain_values(self.rules) | {
            "chain_id": self.chain_id,
            "initial_height": self.initial_height,
            "time_ms": max(0, self.time_ns // 10**6),
            "app_state": {_DIGEST: self.digest().hex()} | ({_IS_FOUNDED: True} if is_founded else {}),
        }

    def for_chain(self, validators: ValidatorSet) -> Genesis:
        """Return the chain's genesis, given the first validators.

        Raises:
            ConfigurationError: A value is out of range.
        """
        return Genesis(validators=validators.powers, **self.values())


def chain_values(rules: Rules) -> dict[str, Any]:
    """Return the arguments of a genesis that suit an ABCI application."""
    return {
        **FIXED,
        "engine": rules.engine,
        "term_ms": 0,  # applications reward proposers, so each must get exactly its share of the blocks
        "block_interval_ms": rules.block_interval_ms,
        "empty_block_interval_ms": 0 if rules.empty_blocks else None,
    }


def document_for(chain: Genesis, document: GenesisDocument | None) -> GenesisDocument:
    """Return what `InitChain` gets on a chain, given the node's `genesis.json` if it has one.

    Raises:
        ConfigurationError: The chain does not suit ABCI, or its genesis does not cover this document.
    """
    for name, value in FIXED.items():
        if getattr(chain, name) != value:
            raise ConfigurationError(f"an ABCI application needs a genesis with {name} = {value or '[]'}")
    if document is None:
        if _DIGEST in chain.app_state:
            raise ConfigurationError("the chain has started from a config/genesis.json; copy it from another node")
        height, time_ns = 1 if chain.restarts else chain.initial_height, chain.time_ms * 10**6
        rules = Rules(chain.engine, chain.empty_block_interval_ms is not None, chain.block_interval_ms)
        return GenesisDocument(chain.chain_id, time_ns, height, Parameters(), chain.validator_set, b"", b"", rules)
    if (covered := document.covered_by(chain)) is None:
        raise ConfigurationError(
            "genesis.toml belongs to another genesis.json; restore that file or, to start a new chain from this one, "
            "run `bftkit abci unsafe-reset-all`"
        )
    return replace(covered, validators=chain.validator_set) if _IS_FOUNDED in chain.app_state else covered


def is_outdated(chain: Genesis, document: GenesisDocument) -> bool:
    """Return whether a chain's genesis was derived from another `genesis.json`, and from nothing else."""
    is_derived = chain.app_state.keys() == {_DIGEST} and not chain.restarts
    return is_derived and document.covered_by(chain) is None


def _parse_time(written: str) -> int:
    if (match := _TIME.fullmatch(written)) is None:
        raise ValueError(f'genesis_time must have the form "2027-01-31T12:00:00Z", not {written!r:.80}')
    seconds = (datetime.fromisoformat(match[1] + match[3]) - _EPOCH) // timedelta(seconds=1)
    if abs(seconds) >= 2**63 // 10**9:  # for Go's zero time, each CometBFT node would take its own clock
        raise ValueError(f"genesis_time must be the time of the launch, not {written}")
    return seconds * 10**9 + int((match[2] or "").ljust(9, "0"))


def format_time(nanoseconds: int) -> str:
    """Format Unix nanoseconds in RFC 3339."""
    seconds, nanos = divmod(nanoseconds, 10**9)
    whole = (_EPOCH + timedelta(seconds=seconds)).replace(tzinfo=None).isoformat()
    return f"{whole}{f'.{nanos:09}'.rstrip('0') if nanos else ''}Z"


def _dropped(document: _Document) -> Iterator[str]:
    """Yield the unknown parameters, and whatever another place in the file overrides."""
    sdk = document.consensus or _Consensus()
    groups = document.consensus_params or sdk.params or {}
    for group, values in groups.items():
        if group in _PARAMETERS:
            unknown = [name for name in values or () if name not in _PARAMETERS[group]]
            yield from (f"the unknown parameter {group}.{name}" for name in unknown)
        elif values:
            yield f"the unknown group of parameters {group}"
    if groups.get("abci") and groups.get("feature"):
        yield "one of the groups abci and feature"
    if sdk.params and sdk.params != groups:
        yield "consensus.params beside consensus_params"
    if document.validators and sdk.validators and sdk.validators != document.validators:
        yield "consensus.validators beside validators"


def _unread(data: bytes) -> Iterator[str]:
    """Yield the unknown keys at the top of the file, and in its object "consensus"."""
    top = msgspec.json.decode(data, type=dict[str, msgspec.Raw])
    yield from (key for key in top if key not in _Document.__struct_fields__)
    consensus = msgspec.json.decode(top.get("consensus", b"null"), type=dict[str, msgspec.Raw] | None)
    yield from (f"consensus.{key}" for key in consensus or () if key not in _Consensus.__struct_fields__)


def _parse_authority(groups: _Groups) -> str:
    authority = (groups.get("authority") or {}).get("authority")
    if not isinstance(authority, str | None):
        raise ValueError(f"consensus_params.authority.authority must be a string, not {authority!r:.80}")
    return authority or ""


def _parse_parameters(groups: _Groups) -> Parameters:
    def number(group: str, *names: str) -> int:
        value = next((found for name in names if (found := (groups[group] or {}).get(name)) is not None), 0)
        try:
            return msgspec.convert(value, int, strict=False)
        except ValueError:
            raise ValueError(f"consensus_params.{group}.{names[0]} must be an integer, not {value!r:.80}") from None

    fields: dict[str, object] = {}
    for group in filter(groups.__getitem__, groups):
        if group == "block":
            fields[group] = {name: number(group, name) for name in ("max_bytes", "max_gas")}
        elif group == "evidence":
            ages = {"max_age_duration": time_of(number(group, "max_age_duration"))}
            fields[group] = ages | {name: number(group, name) for name in ("max_age_num_blocks", "max_bytes")}
        elif group == "validator":
            fields[group] = {"pub_key_types": msgspec.convert((groups[group] or {}).get("pub_key_types"), list[str])}
        elif group == "version":
            fields[group] = {"app": number(group, "app", "app_version")}
        elif group in ("abci", "feature"):
            fields["abci"] = {"vote_extensions_enable_height": number(group, "vote_extensions_enable_height")}
    return Parameters().updated(Request(init_chain={"consensus_params": fields}).init_chain.consensus_params)


def parameters_json(parameters: Parameters, authority: str, version: Version) -> dict[str, Any]:
    """Return the consensus parameters in a version's JSON form."""
    block = {"max_bytes": str(parameters.max_bytes), "max_gas": str(parameters.max_gas)}
    extensions = str(parameters.vote_extensions_enable_height)
    return {
        "block": block | ({"time_iota_ms": "1"} if version == "0.34" else {}),
        "evidence": {
            "max_age_num_blocks": str(parameters.max_age_num_blocks),
            "max_age_duration": str(parameters.max_age_duration_ns),
            "max_bytes": str(parameters.max_evidence_bytes),
        },
        "validator": {"pub_key_types": parameters.pub_key_types},
        "version": {"app_version" if version == "0.34" else "app": str(parameters.app_version)},
        **({"abci": {"vote_extensions_enable_height": extensions}} if version == "0.38" else {}),
        **({"authority": {"authority": authority}} if authority else {}),
    }


def key_json(key: bytes) -> dict[str, str]:
    """Return a public key in its JSON form."""
    return {"type": PUBLIC_KEY_TYPE, "value": b64encode(key).decode()}
