"""Audit log entries, and the hash chain that links them.

An entry is a line of JSON. Its last field is the SHA-256 digest of the rest of the line, and its `previous` field is
the digest of the preceding line. Changing, removing or inserting a line therefore requires rewriting all later lines,
which a copy of a later line's `Anchor` reveals. This module performs no I/O.
"""

import re
from datetime import datetime
from hashlib import sha256
from typing import Annotated, Any, Literal, NamedTuple
from uuid import uuid4

import msgspec

from bftkit.core.ids import DECODE_ERRORS
from bftkit.errors import ConfigurationError

FIRST_DIGEST = "0" * 64
"""The value of `previous` in the first entry of a log."""

CONTROLS: dict[str, str] = {
    "node.started": "A.8.15",
    "node.stopped": "A.8.15",
    "file.changed": "A.8.9",
    "config.applied": "A.8.9",
    "swap.requested": "A.8.32",
    "engine.swapped": "A.8.32",
    "validators.changed": "A.8.32",
    "change.approved": "A.8.32",
    "change.adopted": "A.8.32",
    "class.upgraded": "A.8.32",
    "validator.equivocated": "A.5.28",
    "message.invalid": "A.5.28",
    "access.refused": "A.8.5",
    "token.refused": "A.8.5",
    "state.synced": "A.8.13",
    "backup.saved": "A.8.13",
    "backup.restored": "A.8.13",
    "key.moved": "A.8.24",
    "key.log-lost": "A.8.24",
    "key.risk-accepted": "A.8.24",
    "genesis.restarted": "A.8.32",
    "disk.low": "A.8.6",
    "application.event": "A.8.15",
    "audit.cut": "A.8.15",
    "audit.damaged": "A.8.15",
    "audit.shortened": "A.8.15",
    "audit.missed": "A.8.15",
}
"""Each action, with the control in Annex A of ISO/IEC 27001:2022 for which it is logged."""

Outcome = Literal["done", "refused", "failed"]


class Actor(msgspec.Struct, frozen=True, omit_defaults=True, forbid_unknown_fields=True):
    """The party that is responsible for an action."""

    kind: Literal["validator", "peer", "account", "user", "address"]
    name: str = ""
    """The name of the account or of the system's user, or the network address."""
    key: str = ""
    """The Ed25519 public key in hexadecimal."""


class Position(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    """The last block that a node had committed when it recorded an entry. The logs of all nodes agree on its hash."""

    genesis: str
    """The hash of the chain's genesis."""
    height: int
    block_hash: str
    """It is empty if the node no longer had the block at hand."""


class AuditEntry(msgspec.Struct, frozen=True, kw_only=True, forbid_unknown_fields=True):
    """One line of an audit log. `sequence` and `previous` are filled in when it is written."""

    format: Literal[2] = 2
    sequence: int = 0
    """The number of the entry in its log, starting at 1."""
    id: str = msgspec.field(default_factory=lambda: str(uuid4()))
    """A UUID, unique among the entries of all nodes."""
    time: Annotated[datetime, msgspec.Meta(tz=True)]
    """The time of the event by the node's clock, in UTC."""
    chain: str
    """The chain's ID."""
    node: str
    """The name of the node that recorded the entry."""
    action: str
    """A key of `CONTROLS`."""
    text: str
    """What happened, for people."""
    actors: tuple[Actor, ...] = ()
    """The parties that performed the action, as far as the node knows them."""
    outcome: Outcome = "done"
    control: str
    """The ISO/IEC 27001 control for which the entry is logged."""
    details: dict[str, Any] = {}
    position: Position
    previous: str = ""
    """The digest of the previous entry."""


def control_of(action: str) -> str:
    """Return the full name of the control for which an action is logged."""
    return f"ISO/IEC 27001:2022 {CONTROLS[action]}"


def about_log(occasion: AuditEntry, action: str, text: str, /, **details: Any) -> AuditEntry:
    """Return an entry without actors, with the time, the node and the position of another entry."""
    return AuditEntry(
        time=occasion.time,
        chain=occasion.chain,
        node=occasion.node,
        action=action,
        text=text,
        control=control_of(action),
        details=details,
        position=occasion.position,
    )


class Anchor(NamedTuple):
    """The number and the digest of an entry, which fix all entries up to it. Its text is ``SEQUENCE:DIGEST``."""

    sequence: int
    digest: str

    def __str__(self) -> str:
        return f"{self.sequence}:{self.digest}"

    @classmethod
    def parse(cls, text: str) -> Anchor:
        """Read the text of an anchor, or raise ConfigurationError."""
        if not (found := re.fullmatch(r"([1-9][0-9]{0,11}):([0-9a-f]{64})", text.lower())):
            raise ConfigurationError(
                f"{text!r:.100} is not an anchor: expected NUMBER:DIGEST, as `audit verify` prints"
            )
        return cls(int(found[1]), found[2])


START = Anchor(0, FIRST_DIGEST)
"""What precedes the first entry of a log."""


class BrokenLine(ValueError):
    """A line is not a valid entry, or does not follow the previous entry."""

    def __init__(self, reason: str, *, is_entry: bool) -> None:
        super().__init__(reason)
        self.is_entry = is_entry
        """Whether the line has the form of an entry. A changed or misplaced line has, and a torn write has not."""


_DIGEST = re.compile(rb',"digest":"([0-9a-f]{64})"\}')
_DIGEST_BYTES = len(b',"digest":""}') + len(FIRST_DIGEST)
_entries = msgspec.json.Decoder(AuditEntry)


def encode_line(entry: AuditEntry, after: Anchor) -> tuple[bytes, Anchor]:
    """Link an entry to its predecessor, and return its line with the newline, and its own anchor."""
    entry = msgspec.structs.replace(entry, sequence=after.sequence + 1, previous=after.digest)
    body = msgspec.json.encode(entry)
    digest = sha256(body).hexdigest()
    return b'%s,"digest":"%s"}\n' % (body[:-1], digest.encode()), Anchor(entry.sequence, digest)


def decode_line(line: bytes, after: Anchor | None = None) -> tuple[AuditEntry, Anchor]:
    """Decode a line without its newline, and check that it follows `after`, if that is given.

    Raises:
        BrokenLine: The line is malformed, has the wrong digest, or follows another entry.
    """
    found = _DIGEST.fullmatch(line, max(0, len(line) - _DIGEST_BYTES))
    if found is None:
        raise BrokenLine("the line does not end with a digest", is_entry=False)
    # The digest covers the entry without its last field, so the object has to be closed again.
    body = line[:-_DIGEST_BYTES] + b"}"
    try:
        entry = _entries.decode(body)
    except DECODE_ERRORS as error:
        raise BrokenLine(f"the line is not an entry: {error!s:.200}", is_entry=False) from error
    if (digest := sha256(body).hexdigest()) != found[1].decode():
        raise BrokenLine("the entry was changed: it has another digest", is_entry=True)
    after = after or (START if entry.sequence <= 1 else None)
    if after is not None and entry.sequence != after.sequence + 1:
        raise BrokenLine(f"entry {entry.sequence} follows entry {after.sequence}", is_entry=True)
    if after is not None and entry.previous != after.digest:
        raise BrokenLine("the entry does not contain the digest of the previous line", is_entry=True)
    return entry, Anchor(entry.sequence, digest)
