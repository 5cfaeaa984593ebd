"""Audit log entries and the hash chain: `AuditChain` chains each one to the hash of the one before, and verifies it.

An entry is a line of JSON that ends with the SHA-256 digest of the line without it, and holds the digest of the line
before as `previous`. To change, remove or insert a line one has to rewrite all lines after it. An operator who keeps a
copy of the last digest can also detect that lines are missing at the end. Nothing here reads a file or a clock.
"""

import re
from collections.abc import Mapping
from datetime import datetime
from enum import Enum
from hashlib import sha256
from types import MappingProxyType
from typing import Annotated, Any, Literal, NamedTuple

import msgspec

from bftkit.core.ids import DECODE_ERRORS, ZERO_DIGEST

STANDARD = "ISO/IEC 27001:2022"
"""The standard whose controls the entries refer to."""
FIRST_DIGEST = ZERO_DIGEST.hex()
"""`previous` in the first entry of a log."""

Result = Literal["done", "accepted", "refused", "failed"]
"""The outcome of an action; "accepted" means that the group has yet to decide."""


class AuditAction(Enum):
    """The kinds of entries."""

    STARTED = "node.started"
    """The node has started; with the digests of its files."""
    STOPPED = "node.stopped"
    """The node has stopped, in order or because of a failure. After a crash or a kill this entry is missing."""
    SNAPSHOT_READ = "snapshot.read"
    """An operator has begun to fetch a snapshot, and with it the whole state, for a backup."""
    FILE_CHANGED = "file.changed"
    """A configuration file or a certificate has changed since the previous start."""
    ENGINE_REQUESTED = "engine.wished"
    """The genesis file names another engine since it was edited while the node runs."""
    CHANGE_SUBMITTED = "change.asked"
    """A client has submitted a change request of the operators to this node."""
    CHANGE_ORDERED = "change.ordered"
    """The group has ordered a change request of the operators."""
    CHANGE_CANCELLED = "change.cancelled"
    """The group has ordered that a change is cancelled."""
    CHANGE_COMMITTED = "change.sealed"
    """The group has ordered the end of the epoch; the members of the next one are ready."""
    CHANGE_EXPIRED = "change.lapsed"
    """A change has expired because its members were not ready in time."""
    EPOCH_BEGUN = "epoch.begun"
    """An epoch with another configuration has begun: engine, members, keys or operators."""
    MEMBER_ACCUSED = "member.accused"
    """A member has signed two contradicting statements (equivocation); both are in the entry."""
    BATCH_INVALID = "batch.invalid"
    """A member has signed a batch with a malformed or forged request; its signature is in the entry."""
    DISK_ROLLED_BACK = "disk.set_back"
    """The disk of this node was restored from a backup: a peer holds a newer signature. The node stops voting."""
    ACCESS_REFUSED = "access.refused"
    """A connection was rejected, by this node or by the other side."""
    LOG_CUT = "audit.cut"
    """The last line was torn by a crash and is replaced by this entry."""
    LOG_DAMAGED = "audit.damaged"
    """The newest file has an invalid line. It is left unchanged, and the log continues in a new file."""
    LOG_SHORTENED = "audit.shortened"
    """The oldest file is removed after this entry."""
    LOG_MISSED = "audit.missed"
    """Entries were dropped because too many were waiting for the disk."""


CONTROLS: dict[AuditAction, str] = {
    AuditAction.STARTED: "A.8.15",
    AuditAction.STOPPED: "A.8.15",
    AuditAction.SNAPSHOT_READ: "A.8.13",
    AuditAction.FILE_CHANGED: "A.8.9",
    AuditAction.ENGINE_REQUESTED: "A.8.9",
    AuditAction.CHANGE_SUBMITTED: "A.8.2",
    AuditAction.CHANGE_ORDERED: "A.8.32",
    AuditAction.CHANGE_CANCELLED: "A.8.32",
    AuditAction.CHANGE_COMMITTED: "A.8.32",
    AuditAction.CHANGE_EXPIRED: "A.8.32",
    AuditAction.EPOCH_BEGUN: "A.8.32",
    AuditAction.MEMBER_ACCUSED: "A.5.28",
    AuditAction.BATCH_INVALID: "A.5.28",
    AuditAction.DISK_ROLLED_BACK: "A.8.13",
    AuditAction.ACCESS_REFUSED: "A.8.5",
    AuditAction.LOG_CUT: "A.8.15",
    AuditAction.LOG_DAMAGED: "A.8.15",
    AuditAction.LOG_SHORTENED: "A.8.15",
    AuditAction.LOG_MISSED: "A.8.15",
}
"""The control of Annex A that requires each kind of entry."""


def control_of(action: AuditAction) -> str:
    """Return the `control` of an entry about this action."""
    return f"{STANDARD} {CONTROLS[action]}"


class Actor(msgspec.Struct, frozen=True, omit_defaults=True, forbid_unknown_fields=True):
    """Who did something, as far as it is proved: by a key, a certificate, an account of the machine or an address."""

    kind: Literal["operator", "member", "client", "admin", "user", "address", "node"]
    name: str = ""
    """The name in the certificate or in the configuration, the account, or the address."""
    key: str = ""
    """Ed25519 public key in hexadecimal digits, if the actor has proved to hold the private one."""


class Anchor(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    """The position of this node in the history of the group when an entry was recorded."""

    epoch: Annotated[int, msgspec.Meta(ge=0)]
    genesis: str
    """Digest of the genesis of the epoch."""
    height: Annotated[int, msgspec.Meta(ge=0)]
    log_root: str
    """Digest of the replicated log up to that height; empty if this node lacks it."""


class Event(NamedTuple):
    """What happened. The recorder adds time, node and anchor to make an entry of it."""

    action: AuditAction
    object: str
    actors: tuple[Actor, ...] = ()
    outcome: Result = "done"
    reason: str = ""
    details: Mapping[str, Any] = MappingProxyType({})


class AuditEntry(msgspec.Struct, frozen=True, kw_only=True, forbid_unknown_fields=True):
    """One entry. `AuditChain.link` fills in `sequence`, `id` and `previous` when it is written."""

    format: Literal[1] = 1
    sequence: int = 0
    """Place in the log, counted from 1."""
    id: str = ""
    """A UUID, unique among the entries of all nodes."""
    time: Annotated[datetime, msgspec.Meta(tz=True)]
    """When it happened by the clock of the node, in UTC (RFC 3339)."""
    cluster: str
    group: int | msgspec.UnsetType = msgspec.UNSET
    """Only in a sharded cluster."""
    node: str
    """The node that has recorded it."""
    action: AuditAction
    object: str
    """What the action applies to."""
    actors: tuple[Actor, ...] = ()
    """Who did it: several if operators have signed together, none if unknown."""
    outcome: Result = "done"
    reason: str = ""
    """Why it was refused or failed."""
    control: str
    """The control that requires this entry, see `CONTROLS`."""
    details: dict[str, Any] = {}
    anchor: Anchor
    previous: str = ""
    """Digest of the entry before."""


def about_log(
    occasion: AuditEntry, action: AuditAction, subject: str, details: dict[str, Any], reason: str = ""
) -> AuditEntry:
    """Return an entry about the audit log itself, with the time, node and anchor of another entry."""
    return msgspec.structs.replace(
        occasion,
        action=action,
        object=subject,
        actors=(),
        outcome="done",
        reason=reason,
        control=control_of(action),
        details=details,
    )


# -- the hash chain -----------------------------------------------------------------------------------


class ChainedEntry(NamedTuple):
    """An entry with its place in the chain."""

    entry: AuditEntry
    digest: str
    """SHA-256 of its line without the digest; the next entry names it as `previous`."""


class AuditChain:
    """The hash chain of one log: `link` chains a new entry to the last one, `take` verifies a line that was read."""

    __slots__ = ("last", "sequence")

    def __init__(self) -> None:
        self.last: ChainedEntry | None = None
        """The newest valid entry."""
        self.sequence: int = 0
        """Number of the newest line. Lines of a damaged file keep their numbers although they are not valid."""

    def link(self, entry: AuditEntry, unique_id: str) -> tuple[bytes, ChainedEntry]:
        """Return the next line with its newline, and its entry for `advance`, once the line is durable."""
        entry = msgspec.structs.replace(
            entry,
            sequence=self.sequence + 1,
            id=unique_id,
            previous=self.last.digest if self.last is not None else FIRST_DIGEST,
        )
        line, digest = encode_line(entry)
        return line, ChainedEntry(entry, digest)

    def take(self, line: bytes) -> AuditEntry:
        """Return the entry of the next line, given without its newline; BrokenLine if it does not follow the last one.

        The first line may be any: the files before it may have been removed.
        """
        chained = decode_line(line)
        problem = _first_problem(chained.entry) if self.last is None else _next_problem(self.last, chained.entry)
        if problem is not None:
            raise BrokenLine(problem, is_entry=True)
        self.advance(chained)
        return chained.entry

    def advance(self, chained: ChainedEntry) -> None:
        """Make this the last entry."""
        self.last, self.sequence = chained, chained.entry.sequence


def _first_problem(entry: AuditEntry) -> str | None:
    if entry.sequence == 1 and entry.previous != FIRST_DIGEST:
        return "it is the first entry, but names one before it"
    return None if entry.sequence >= 1 else f"its sequence is {entry.sequence}"


def _next_problem(last: ChainedEntry, entry: AuditEntry) -> str | None:
    before = last.entry
    if entry.sequence != before.sequence + 1:
        return f"entry {entry.sequence} follows entry {before.sequence}"
    if entry.previous != last.digest:
        return "it does not hold the digest of the line before it"
    if (entry.cluster, entry.node) != (before.cluster, before.node):
        return f"it is of node {entry.node} of {entry.cluster}, the one before of {before.node} of {before.cluster}"
    return anchors_problem(before.anchor, entry.anchor, in_order=True)


def anchors_problem(one: Anchor, other: Anchor, *, in_order: bool = False) -> str | None:
    """Return why two anchors contradict each other, or None; `in_order` if the second one was recorded later."""
    if in_order and (other.epoch < one.epoch or other.height < one.height):
        return f"height {other.height} of epoch {other.epoch} follows height {one.height} of epoch {one.epoch}"
    if one.epoch == other.epoch and one.genesis != other.genesis:
        return f"epoch {one.epoch} started from {one.genesis[:16]} and from {other.genesis[:16]}"
    if one.height == other.height and one.log_root and other.log_root and one.log_root != other.log_root:
        return f"the log up to height {one.height} is {one.log_root[:16]} and {other.log_root[:16]}"
    return None


# -- lines --------------------------------------------------------------------------------------------


class BrokenLine(ValueError):
    """A line is no valid entry, or does not follow from the one before."""

    def __init__(self, reason: str, *, is_entry: bool) -> None:
        super().__init__(reason)
        self.is_entry = is_entry
        """Whether the line is an entry that was changed or moved, and not a torn line."""


_DIGEST = re.compile(rb',"digest":"([0-9a-f]{64})"\}')
_DIGEST_BYTES = len(b',"digest":""}') + len(FIRST_DIGEST)
_entries = msgspec.json.Decoder(AuditEntry)


def encode_line(entry: AuditEntry) -> tuple[bytes, str]:
    """Return the line of an entry with its newline, and its digest."""
    body = msgspec.json.encode(entry)
    digest = sha256(body).hexdigest()
    return b'%s,"digest":"%s"}\n' % (body[:-1], digest.encode()), digest


def decode_line(line: bytes) -> ChainedEntry:
    """Return the entry of a line, given without its newline; BrokenLine if it is none, or its digest is wrong."""
    found = _DIGEST.fullmatch(line, max(0, len(line) - _DIGEST_BYTES))
    if found is None:
        raise BrokenLine("it does not end with its digest", is_entry=False)
    # The digest covers the entry without its last field, so the object has to be closed again.
    body = line[:-_DIGEST_BYTES] + b"}"
    try:
        entry = _entries.decode(body)
    except DECODE_ERRORS as error:
        raise BrokenLine(f"it is not an audit entry: {error}", is_entry=False) from error
    digest = sha256(body).hexdigest()
    if digest != found[1].decode():
        raise BrokenLine("it was changed: its digest does not match", is_entry=True)
    return ChainedEntry(entry, digest)
