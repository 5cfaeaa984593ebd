"""The signed file in which an organization publishes its keys and addresses.

Every listed key signs the whole content, so an organization cannot claim another's key, and the file cannot be altered
or used for another cluster. The signatures do not show who wrote the file: that requires a trusted channel.
"""

from collections.abc import Sequence
from pathlib import Path
from typing import Annotated, Final, Literal

import msgspec
from msgspec import Meta

from bftkit.admin.node_dir import machine_problem
from bftkit.core.bounds import Name, Text
from bftkit.core.ids import MAX_MEMBERS, canonical
from bftkit.core.membership import Member, name_problem
from bftkit.core.public_key import public_key_problem
from bftkit.core.statement import PrivateKey
from bftkit.errors import ConfigurationError
from bftkit.host.config.addresses import next_port
from bftkit.host.config.hosts import address_key
from bftkit.host.storage.plain_file import decoding_file, write_json
from bftkit.protocol.wire.auth import verify
from bftkit.protocol.wire.sanitize import printable

PUBLIC_FORMAT: Final = "bftkit organization 1"
MAX_PUBLIC_BYTES = 1 << 20
"""Maximum size of a public file or a genesis file from another party."""

_HexKey = Annotated[str, Meta(pattern=r"\A[0-9a-f]{64}\Z", max_length=64)]
_HexSignature = Annotated[str, Meta(pattern=r"\A[0-9a-f]{128}\Z", max_length=128)]


class PublishedMember(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    """A member in a public file, which cannot choose its leader share."""

    name: Name
    peer_address: Text
    public_key: _HexKey


class Organization(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    """The public keys and addresses that an organization contributes to one cluster."""

    cluster: Name
    name: Name
    authority_key: _HexKey
    operator_keys: Annotated[tuple[_HexKey, ...], Meta(min_length=1, max_length=1)]
    """The operator keys: exactly one in a public file, but any number for the sole owner of a cluster."""
    members: Annotated[tuple[PublishedMember, ...], Meta(max_length=MAX_MEMBERS)]

    def public_keys(self) -> list[str]:
        """Return all keys in hexadecimal, in the order of their signatures."""
        return [self.authority_key, *self.operator_keys, *(member.public_key for member in self.members)]

    def replicas(self) -> tuple[Member, ...]:
        """Return the members as entries of an epoch configuration."""
        return tuple(Member(each.name, bytes.fromhex(each.public_key), authority=self.name) for each in self.members)

    def statement(self) -> bytes:
        """Return the bytes that each key signs."""
        return b"bftkit/organization\x00" + canonical(self)


class _PublicFile(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    format: Literal["bftkit organization 1"]
    organization: Organization
    signatures: Annotated[tuple[_HexSignature, ...], Meta(max_length=MAX_MEMBERS + 2)]


def write_public_file(path: Path, organization: Organization, keys: Sequence[PrivateKey]) -> None:
    """Write a public file, signed by `keys` in the order of `Organization.public_keys`."""
    signatures = tuple(key.sign(organization.statement()).hex() for key in keys)
    write_json(path, _PublicFile(PUBLIC_FORMAT, organization, signatures))


def read_public_file(path: Path) -> Organization:
    """Read and verify a public file.

    Raises:
        ConfigurationError: The file is malformed, or a signature is missing or invalid.
    """
    try:
        with decoding_file(path, "public file"):
            file = msgspec.json.decode(read_bounded(path), type=_PublicFile)
    except ConfigurationError as error:  # the decoder quotes unknown fields
        raise ConfigurationError(printable(str(error)[:500])) from None
    if problem := organization_problem(file.organization) or _signature_problem(file):
        raise ConfigurationError(printable(f"invalid public file in {path}: {problem}"))
    return file.organization


def read_bounded(path: Path) -> bytes:
    """Read a file from another party.

    Raises:
        ConfigurationError: The file is unreadable or too large.
    """
    with decoding_file(path, "file"), path.open("rb") as file:
        data = file.read(MAX_PUBLIC_BYTES + 1)
    if len(data) > MAX_PUBLIC_BYTES:
        raise ConfigurationError(f"file too large: {path} exceeds {MAX_PUBLIC_BYTES:,} bytes")
    return data


def organization_problem(organization: Organization) -> str | None:
    """Return why an organization's names or addresses are invalid, or None."""
    for kind, name in (("cluster", organization.cluster), ("organization", organization.name)):
        if problem := name_problem(name):
            return f"invalid {kind} name {name!r}: {problem}"
    for member in organization.members:
        if problem := machine_problem(member.name, member.peer_address):
            return f"invalid member {member.name!r}: {problem}"
    return conflict_among([organization])


def _signature_problem(file: _PublicFile) -> str | None:
    keys, statement = file.organization.public_keys(), file.organization.statement()
    if len(file.signatures) != len(keys):
        return f"expected {len(keys)} signatures, got {len(file.signatures)}"
    for key, signature in zip(map(bytes.fromhex, keys), file.signatures, strict=True):
        if public_key_problem(key) or not verify(key, statement, bytes.fromhex(signature)):
            return f"the signature of the key {key.hex()[:16]} is not valid"
    return None


def conflict_among(organizations: Sequence[Organization]) -> str | None:
    """Return an error message if the organizations are for different clusters or repeat a name, key or address."""
    first, owners = organizations[0], dict[str, str]()
    for each in organizations:
        if each.cluster != first.cluster:
            return f"cluster mismatch: {first.name} has signed for {first.cluster}, but {each.name} for {each.cluster}"
        claims = [f"organization name {each.name}", *(f"key {key}" for key in each.public_keys())]
        for member in each.members:
            addresses = member.peer_address, next_port(member.peer_address)
            claims += [f"member name {member.name}", *(f"address {address_key(one)}" for one in addresses)]
        for claim in claims:
            if claim in owners:
                return f"duplicate {claim}: it is claimed by {owners[claim]} and again by {each.name}"
            owners[claim] = each.name
    return None
