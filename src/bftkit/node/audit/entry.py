"""Audit log entries and the hash chain that links them.

An entry is a line of JSON. Its last field is the SHA-256 digest of the rest of the line, and its `previous` field is
the digest of the preceding line. Changing, removing or inserting a line therefore requires rewriting all later lines.
An operator who keeps a copy of the last digest can also detect truncation. This module performs no I/O.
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
"""The security standard that defines the controls cited in audit entries."""
FIRST_DIGEST = ZERO_DIGEST.hex()
"""The value of the `previous` field in the first entry of an audit log."""

Result = Literal["done", "accepted", "refused", "failed"]
"""The outcome of an audited action.

The value "accepted" means that the group has not decided yet.
"""


class AuditAction(Enum):
    """The type of event that an audit entry records."""

    STARTED = "node.started"
    """The node started.

    The entry lists the digests of its configuration files.
    """
    STOPPED = "node.stopped"
    """The node shut down cleanly or failed.

    A node that crashes or is killed does not write this entry.
    """
    SNAPSHOT_READ = "snapshot.read"
    """An operator started a backup by downloading a snapshot, which contains the entire state."""
    COMPACTION_STARTED = "snapshot.compact"
    """An operator started to erase the log, after which its commands can no longer be proved."""
    CERTIFICATE_REVOKED = "certificate.revoked"
    """An authority revoked the certificate of a client, an observer or an operator."""
    FILE_CHANGED = "file.changed"
    """A configuration file or a certificate has changed since the previous start."""
    ENGINE_REQUESTED = "engine.wished"
    """The engine in the genesis file was edited while the node was running."""
    CHANGE_SUBMITTED = "change.asked"
    """A client submitted an operator's reconfiguration request to this node."""
    CHANGE_ORDERED = "change.ordered"
    """The group ordered an operator's reconfiguration request."""
    APPROVAL_LODGED = "approval.lodged"
    """The group recorded which reconfiguration an operator approves, or that the operator approves none."""
    CHANGE_CANCELLED = "change.cancelled"
    """The group ordered the cancellation of a reconfiguration."""
    CHANGE_COMMITTED = "change.sealed"
    """The group ordered the end of the epoch because the next epoch's members are ready."""
    CHANGE_EXPIRED = "change.lapsed"
    """A reconfiguration expired because its members were not ready in time."""
    EPOCH_BEGUN = "epoch.begun"
    """A new epoch began, with a different engine, members, keys or operators."""
    MEMBER_ACCUSED = "member.accused"
    """A member equivocated.

    The entry contains the two conflicting signed statements.
    """
    BATCH_INVALID = "batch.invalid"
    """A member signed a batch that contains a malformed or forged request. The entry includes the signature."""
    DISK_ROLLED_BACK = "disk.set_back"
    """The node stopped voting because a peer proved that the node's disk was rolled back."""
    ACCESS_REFUSED = "access.refused"
    """A connection was refused by this node or by the remote peer."""
    LOG_CUT = "audit.cut"
    """A crash left an incomplete last line, which this entry replaces."""
    LOG_DAMAGED = "audit.damaged"
    """The newest file contains an invalid line.

    The file is preserved, and the log continues in a new file.
    """
    LOG_SHORTENED = "audit.shortened"
    """The oldest audit log file is about to be removed."""
    LOG_MISSED = "audit.missed"
    """Entries were dropped because the write queue was full."""


CONTROLS: dict[AuditAction, str] = {
    AuditAction.STARTED: "A.8.15",
    AuditAction.STOPPED: "A.8.15",
    AuditAction.SNAPSHOT_READ: "A.8.13",
    AuditAction.COMPACTION_STARTED: "A.8.10",
    AuditAction.CERTIFICATE_REVOKED: "A.8.2",
    AuditAction.FILE_CHANGED: "A.8.9",
    AuditAction.ENGINE_REQUESTED: "A.8.9",
    AuditAction.CHANGE_SUBMITTED: "A.8.2",
    AuditAction.CHANGE_ORDERED: "A.8.32",
    AuditAction.APPROVAL_LODGED: "A.8.32",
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
"""The ISO 27001 Annex A control that requires each action to be logged."""


def control_of(action: AuditAction) -> str:
    """Return the name of the ISO 27001 control that requires `action` to be logged."""
    return f"{STANDARD} {CONTROLS[action]}"


class Actor(msgspec.Struct, frozen=True, omit_defaults=True, forbid_unknown_fields=True):
    """The party responsible for an action, identified by a key, certificate, system account or address."""

    kind: Literal["operator", "authority", "member", "client", "admin", "user", "address", "node"]
    name: str = ""
    """The actor's certificate name, member name, account name or address, depending on `kind`."""
    key: str = ""
    """Hex-encoded Ed25519 public key, if the actor proved possession of the private key."""


class Anchor(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    """The epoch and height that a node had reached when it recorded an audit entry."""

    epoch: Annotated[int, msgspec.Meta(ge=0)]
    genesis: str
    """Hex-encoded digest of the epoch's genesis."""
    height: Annotated[int, msgspec.Meta(ge=0)]
    log_root: str
    """Digest of the replicated log up to `height`, or empty if the digest is unavailable."""


class Event(NamedTuple):
    """An event to record in the audit log.

    The recorder builds an entry from the event by adding the time, node name and anchor.
    """

    action: AuditAction
    object: str
    actors: tuple[Actor, ...] = ()
    outcome: Result = "done"
    reason: str = ""
    details: Mapping[str, Any] = MappingProxyType({})


class AuditEntry(msgspec.Struct, frozen=True, kw_only=True, forbid_unknown_fields=True):
    """An audit log entry.

    `AuditChain.link` fills in `sequence`, `id` and `previous` when the entry is written.
    """

    format: Literal[1] = 1
    sequence: int = 0
    """Sequence number in the log, starting at 1."""
    id: str = ""
    """A UUID, unique among the entries of all nodes."""
    time: Annotated[datetime, msgspec.Meta(tz=True)]
    """Time of the event according to the node's clock, in UTC (RFC 3339)."""
    cluster: str
    node: str
    """Name of the node that recorded the entry."""
    action: AuditAction
    object: str
    """The target of the action, such as a file or an epoch."""
    actors: tuple[Actor, ...] = ()
    """The parties that performed the action.

    A jointly signed request has several actors. The tuple is empty if the actor is unknown.
    """
    outcome: Result = "done"
    reason: str = ""
    """Why the action was refused or failed."""
    control: str
    """The ISO 27001 control that requires this entry (see `CONTROLS`)."""
    details: dict[str, Any] = {}
    anchor: Anchor
    previous: str = ""
    """Digest of the previous entry."""


def about_log(
    occasion: AuditEntry, action: AuditAction, subject: str, details: dict[str, Any], reason: str = ""
) -> AuditEntry:
    """Build an entry about the audit log itself, copying the time, node and anchor from `occasion`."""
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
    """An audit entry together with its digest."""

    entry: AuditEntry
    digest: str
    """SHA-256 of the entry's line, excluding the digest field.

    The next entry stores this digest in its `previous` field.
    """


class AuditChain:
    """The hash chain of one audit log.

    Writers call `link` to chain a new entry, and readers call `take` to verify a stored line.
    """

    __slots__ = ("last", "sequence")

    def __init__(self) -> None:
        self.last: ChainedEntry | None = None
        """The newest valid entry."""
        self.sequence: int = 0
        """Sequence number of the newest line.

        Invalid lines in a damaged file also consume sequence numbers.
        """

    def link(self, entry: AuditEntry, unique_id: str) -> tuple[bytes, ChainedEntry]:
        """Link an entry to the head of the hash chain.

        The head does not move until `advance` is called, which must happen only after the line is durable.

        Returns:
            The encoded line and the chained entry.
        """
        entry = msgspec.structs.replace(
            entry,
            sequence=self.sequence + 1,
            id=unique_id,
            previous=self.last.digest if self.last is not None else FIRST_DIGEST,
        )
        line, digest = encode_line(entry)
        return line, ChainedEntry(entry, digest)

    def take(self, line: bytes) -> AuditEntry:
        """Verify the next line, given without its newline, and return its entry.

        The chain may start at any sequence number, because older files may have been removed.

        Raises:
            BrokenLine: The line is invalid or does not follow the previous entry.
        """
        chained = decode_line(line)
        problem = _first_problem(chained.entry) if self.last is None else _next_problem(self.last, chained.entry)
        if problem is not None:
            raise BrokenLine(problem, is_entry=True)
        self.advance(chained)
        return chained.entry

    def advance(self, chained: ChainedEntry) -> None:
        """Make `chained` the head of the chain."""
        self.last, self.sequence = chained, chained.entry.sequence


def _first_problem(entry: AuditEntry) -> str | None:
    if entry.sequence == 1 and entry.previous != FIRST_DIGEST:
        return "the first entry refers to a previous entry"
    return None if entry.sequence >= 1 else f"invalid sequence number {entry.sequence}"


def _next_problem(last: ChainedEntry, entry: AuditEntry) -> str | None:
    before = last.entry
    if entry.sequence != before.sequence + 1:
        return f"entry {entry.sequence} follows entry {before.sequence}"
    if entry.previous != last.digest:
        return "the entry does not contain the digest of the previous line"
    if (entry.cluster, entry.node) != (before.cluster, before.node):
        return f"the entry is from node {entry.node} of {entry.cluster}; expected {before.node} of {before.cluster}"
    return anchors_problem(before.anchor, entry.anchor, in_order=True)


def anchors_problem(one: Anchor, other: Anchor, *, in_order: bool = False) -> str | None:
    """Describe the conflict between two audit anchors, or return None if they are consistent.

    Set `in_order` if `other` was recorded after `one`.
    """
    if in_order and (other.epoch < one.epoch or other.height < one.height):
        return f"height {other.height} of epoch {other.epoch} follows height {one.height} of epoch {one.epoch}"
    if one.epoch == other.epoch and one.genesis != other.genesis:
        return f"epoch {one.epoch} started from {one.genesis[:16]} and from {other.genesis[:16]}"
    if one.height == other.height and one.log_root and other.log_root and one.log_root != other.log_root:
        return f"the log up to height {one.height} is {one.log_root[:16]} and {other.log_root[:16]}"
    return None


# -- lines --------------------------------------------------------------------------------------------


class BrokenLine(ValueError):
    """A line is not a valid entry, or does not follow the previous entry."""

    def __init__(self, reason: str, *, is_entry: bool) -> None:
        super().__init__(reason)
        self.is_entry = is_entry
        """Whether the line can be parsed as an entry.

        This is true for a modified or misplaced entry and false for a torn write.
        """


_DIGEST = re.compile(rb',"digest":"([0-9a-f]{64})"\}')
_DIGEST_BYTES = len(b',"digest":""}') + len(FIRST_DIGEST)
_entries = msgspec.json.Decoder(AuditEntry)


def encode_line(entry: AuditEntry) -> tuple[bytes, str]:
    """Encode an entry, and return the newline-terminated line and its digest."""
    body = msgspec.json.encode(entry)
    digest = sha256(body).hexdigest()
    return b'%s,"digest":"%s"}\n' % (body[:-1], digest.encode()), digest


def decode_line(line: bytes) -> ChainedEntry:
    """Decode an audit log line whose newline has been stripped.

    Raises:
        BrokenLine: The line is malformed or has the wrong digest.
    """
    found = _DIGEST.fullmatch(line, max(0, len(line) - _DIGEST_BYTES))
    if found is None:
        raise BrokenLine("malformed audit entry: missing trailing digest", is_entry=False)
    # The digest covers the entry without its last field, so the object has to be closed again.
    body = line[:-_DIGEST_BYTES] + b"}"
    try:
        entry = _entries.decode(body)
    except DECODE_ERRORS as error:
        raise BrokenLine(f"malformed audit entry: {error}", is_entry=False) from error
    digest = sha256(body).hexdigest()
    if digest != found[1].decode():
        raise BrokenLine("digest mismatch: the entry was changed", is_entry=True)
    return ChainedEntry(entry, digest)
