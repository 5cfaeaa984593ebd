"""A change request file that operators pass around until it has enough signatures.

Signing works offline: the file includes the current epoch's genesis, and the displayed summary is decoded from the
exact data that is signed. The cluster rejects signatures made for a different genesis.
"""

from collections.abc import Iterator, Sequence
from enum import Enum
from pathlib import Path
from typing import Annotated, Any, Final, Literal

import msgspec
from msgspec import Meta

from bftkit.admin.organizations.risks import trust_warnings
from bftkit.client.reconfigure import certificate_of, date_of, operator_signatures
from bftkit.core.authority import Authority
from bftkit.core.bounds import Name, Signature
from bftkit.core.certificate import QuorumCertificate
from bftkit.core.epoch import EpochConfig, Genesis
from bftkit.core.ids import MAX_MEMBERS
from bftkit.core.membership import Member
from bftkit.core.statement import PrivateKey, Statement, statement_bytes
from bftkit.errors import ConfigurationError, Rejected
from bftkit.host.config.file_format import read_json_file
from bftkit.host.storage.plain_file import decoding_file
from bftkit.protocol.reconfig.change import (
    Change,
    ChangeRequest,
    cancel_statement,
    change_problem,
    short_schema_digest,
)
from bftkit.protocol.reconfig.commands import CancelChange, ProposeChange
from bftkit.protocol.wire.auth import verify
from bftkit.protocol.wire.sanitize import printable

REQUEST_FORMAT: Final = "bftkit change request 1"


class RequestFile(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    """A change request and its signatures, stored as JSON with base64-encoded bytes."""

    genesis: Genesis
    """The genesis of the epoch that the change ends."""
    change: Change
    cancels: bool = False
    """Whether this request cancels the change instead of proposing it."""
    signatures: Annotated[dict[Name, Signature], Meta(max_length=MAX_MEMBERS)] = {}
    """The signatures, keyed by the operator's public key in hex."""
    format: Literal["bftkit change request 1"] = REQUEST_FORMAT

    @property
    def missing(self) -> int:
        """The number of signatures that are still needed."""
        return max(0, self.genesis.config.operators.threshold - len(self.signatures))

    def signed(self, keys: Sequence[PrivateKey]) -> "RequestFile":
        """Return a copy with signatures from `keys` added.

        Raises:
            Rejected: A key is not an operator key.
        """
        added = operator_signatures(self.genesis, self.statement(), keys)
        signatures = self.signatures | {public_key.hex(): signature for public_key, signature in added.items()}
        return msgspec.structs.replace(self, signatures=signatures)

    def statement(self) -> Statement:
        """Return the statement that the operators sign."""
        return cancel_statement(self.change.digest()) if self.cancels else self.change.statement()

    def command(self) -> ProposeChange:
        """Return the command that proposes the change.

        Raises:
            Rejected: Signatures are missing.
        """
        return ProposeChange(self.genesis.config.epoch, ChangeRequest(self.change, self._authorization()))

    def cancellation(self) -> CancelChange:
        """Return the command that cancels the change.

        Raises:
            Rejected: Signatures are missing.
        """
        return CancelChange(self.genesis.config.epoch, self.change.digest(), self._authorization())

    def _authorization(self) -> QuorumCertificate:
        operators = self.genesis.config.operators
        if not operators.keys:
            raise Rejected("reconfiguration is disabled: this group has no operators")
        if self.missing:
            authorities = self.genesis.config.authorities
            owners = {key: f" ({each.name})" for each in authorities for key in each.operators if len(authorities) > 1}
            unsigned = [key for key in operators.keys if key.hex() not in self.signatures]
            others = printable(", ".join(key.hex()[:16] + owners.get(key, "") for key in unsigned))
            raise Rejected(
                f"not enough signatures: got {len(self.signatures)} of {operators.threshold}; collect {self.missing} "
                f"more from {others} with `--out FILE` and `engine sign FILE`"
            )
        signatures = {bytes.fromhex(key): signature for key, signature in self.signatures.items()}
        return certificate_of(self.genesis, self.statement(), signatures)

    def unconfirmed_owners(self) -> list[str]:
        """Return the organizations that would get a new key, and have an operator but have not signed.

        The request's author may hold such a key. It could then act for that organization, even after its own
        expulsion.
        """
        old, new = self.genesis.config, self.change.config
        return [
            each.name
            for each in (() if self.cancels else old.authorities)
            if each.operators
            and _keys_under(new, each.name) - _keys_under(old, each.name)
            and not any(key.hex() in self.signatures for key in each.operators)
        ]

    def problem(self) -> str | None:
        """Return the reason why the group would refuse this request, or None if the request is valid."""
        keys = [key.hex() for key in self.genesis.config.operators.keys]
        content = statement_bytes(self.genesis.domain(), self.statement())
        for key, signature in self.signatures.items():
            if key not in keys:
                return f"{key[:16]} has signed, but is not an operator"
            if not verify(bytes.fromhex(key), content, signature):
                return f"the signature of {key[:16]} is not valid"
        return change_problem(self.genesis, self.change)


def _keys_under(config: EpochConfig, name: str) -> set[bytes]:
    keys = {key for each in config.authorities if each.name == name for key in each.keys + each.operators}
    return keys | {each.public_key for each in config.members + config.learners if each.authority == name}


def read_request(path: Path) -> RequestFile:
    """Read and validate a change request file.

    Raises:
        ConfigurationError: The file is malformed, or the group would refuse the request.
    """
    with decoding_file(path, "change request"):
        request = msgspec.json.decode(read_json_file(path, REQUEST_FORMAT), type=RequestFile)
        problem = request.problem()
        describe_request(request)  # a request that cannot be shown must not be signed
    if problem is not None:
        raise ConfigurationError(f"{path}: {printable(problem)}")
    return request


def keys_of_operators(genesis: Genesis, found: Sequence[PrivateKey]) -> Sequence[PrivateKey]:
    """Select the keys that belong to the epoch's operators, ignoring those of past or future operators.

    If no key matches, return all keys, so that using them produces a descriptive error.
    """
    return [key for key in found if key.public_key in genesis.config.operators.keys] or found


def merged(requests: Sequence[RequestFile]) -> RequestFile:
    """Merge the signatures from several copies of the same request.

    Raises:
        Rejected: The copies differ in more than their signatures.
    """
    first = requests[0]
    # Signatures for one change must not be added to a request for another one.
    if any(msgspec.structs.replace(request, signatures=first.signatures) != first for request in requests):
        raise Rejected(
            "cannot merge signatures: the files do not request the same change; pass only copies of one request"
        )
    signatures = {key: signature for request in requests for key, signature in request.signatures.items()}
    return msgspec.structs.replace(first, signatures=signatures)


# -- in words ------------------------------------------------------------------------------------


def describe_request(request: RequestFile) -> list[str]:
    """Describe a request's changes and conditions, for an operator to review before signing.

    Control characters are escaped, because the request's author could use them in a name to hide a line.
    """
    return [*map(printable, _lines(request))]


def _lines(request: RequestFile) -> list[str]:
    old, change = request.genesis.config, request.change
    lines = [f"cluster {old.cluster}: epoch {change.config.epoch} after epoch {old.epoch}"]
    if request.cancels:
        lines.append("cancels this change:")
    lines += _differences(old, change.config)
    if change.schema:
        lines.append(f"the schema becomes {short_schema_digest(change.schema)}, as `check-app` names it")
    when = "as soon as all members are ready"
    if change.at:
        when = f"with height {change.at}, or once all members are ready"
    if change.not_before_ms:
        when += f", and not before {date_of(change.not_before_ms).isoformat()}"
    lines += [f"it begins {when}", f"the request lapses with height {change.expires}"]
    if change.allow_missing:
        lines.append("as many members as may be faulty need not be ready")
    if change.allow_downgrade:
        lines.append("the next engine need not tolerate Byzantine faults")
    # Requests can look alike, and a cancellation applies to exactly one of them.
    lines.append(f"the change has the digest {change.digest().hex()}")
    return lines if request.cancels else lines + trust_warnings(change.config)


def _differences(old: EpochConfig, new: EpochConfig) -> Iterator[str]:
    for field in msgspec.structs.fields(EpochConfig):
        before, after = getattr(old, field.name), getattr(new, field.name)
        if before == after or field.name == "epoch":
            continue
        if field.name == "options":
            yield from _options(old, new)
        elif field.name == "members":
            yield from _members(old.members, new.members)
        elif field.name == "learners":
            yield from (f"{each.name} is no longer a learner" for each in before if each not in after)
            yield from (f"{each.name} becomes a learner: {_plain(each)}" for each in after if each not in before)
        elif field.name == "authorities":
            yield from _authorities(before, after)
        elif field.name == "operators" and len(old.authorities) + len(new.authorities) > 2:
            # Each key belongs to an authority, and is listed with it.
            yield f"threshold: {before.threshold} of {len(before.keys)} -> {after.threshold} of {len(after.keys)}"
        else:
            yield f"{field.name}: {_plain(before)} -> {_plain(after)}"


def _options(old: EpochConfig, new: EpochConfig) -> Iterator[str]:
    """Yield the changed engine options, or all options if the engine changes."""
    before: Any = msgspec.msgpack.decode(old.options) if old.engine == new.engine else {}
    after: Any = msgspec.msgpack.decode(new.options)
    if not isinstance(before, dict) or not isinstance(after, dict):
        yield f"options: {_plain(before)} -> {_plain(after)}"
        return
    for name in before | after:
        if name not in after:
            yield f"option {name}: {_plain(before[name])} -> the engine's default"
        elif name not in before:
            yield f"option {name} = {_plain(after[name])}"
        elif before[name] != after[name]:
            yield f"option {name}: {_plain(before[name])} -> {_plain(after[name])}"


def _members(old: Sequence[Member], new: Sequence[Member]) -> Iterator[str]:
    before, after = ({member.name: member for member in members} for members in (old, new))
    yield from (f"{name} leaves" for name in before if name not in after)
    for name, member in after.items():
        if name not in before:
            yield f"{name} joins: {_plain(member)}"
        elif before[name] != member:
            yield f"{name}: {_plain(before[name])} -> {_plain(member)}"


def _authorities(old: Sequence[Authority], new: Sequence[Authority]) -> Iterator[str]:
    before, after = ({each.name: each for each in authorities} for authorities in (old, new))
    yield from (f"the organization {name} leaves, with all its clients" for name in before if name not in after)
    yield from (f"the organization {name} joins" for name in after if name not in before)
    for verb, these, others in (("loses", before, after), ("gains", after, before)):
        for name, entry in these.items():
            other = others.get(name, Authority(name, ()))
            for kind, keys, kept in (
                ("authority", entry.keys, other.keys),
                ("operator", entry.operators, other.operators),
            ):
                yield from (f"{name} {verb} the {kind} key {key.hex()}" for key in keys if key not in kept)


def _plain(value: Any) -> str:
    """Format a value on one line, with bytes in hex."""
    match value:
        case bytes():
            return value.hex()
        case Enum():
            return str(value.value)
        case msgspec.Struct():
            return ", ".join(f"{name} {_plain(field)}" for name, field in msgspec.structs.asdict(value).items())
        case tuple() | list():
            return f"[{', '.join(map(_plain, value))}]"
    return "unset" if value is None else str(value)
