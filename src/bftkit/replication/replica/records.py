"""Records that a replica writes to its log, and reads when it starts."""

from enum import IntEnum

import msgspec

from bftkit.core.bounds import Name
from bftkit.core.checkpoint import CheckpointCertificate
from bftkit.protocol.reconfig.epoch_chain import WholeChain
from bftkit.replication.replica.rollback.incarnation import Incarnation, ProgressMark


class RecordKind(IntEnum):
    """Kind of a log record. The numbers are on disk and never change."""

    STEP = 1
    """Everything that one engine step persisted: `StepRecord`."""
    BODY = 2
    """A batch body: header, then blob; see `split_body`."""
    COMMIT = 3
    """A decided position: `bftkit.core.log.CommitEntry`."""
    STABLE = 4
    """A stable checkpoint: `bftkit.core.checkpoint.CheckpointCertificate`."""
    EPOCH_TRANSITION = 5
    """The end of an epoch and the start of the next one: `reconfig.epoch_chain.EpochTransition`. All later
    records belong to the next epoch."""
    INCARNATIONS = 6
    """This replica's incarnations and its peers' marks: `IncarnationsRecord`.

    The newest record supersedes the others.
    """
    RUN = 7
    """Decided positions in the log of an observer: `bftkit.replication.member.gossip.messages.CommitRun`."""
    AHEAD = 8
    """A certified checkpoint that is not executed yet: `bftkit.core.checkpoint.CheckpointCertificate`."""

    DISCARDED = 9
    """A certified state replaced the epoch's log. The payload is the last height that is known to be valid."""
    NAMED = 10
    """A proposer has used its fetch budget for a batch number: the proposer's index and a `BatchRef`."""


class IncarnationsRecord(msgspec.Struct, frozen=True, array_like=True, forbid_unknown_fields=True, gc=False):
    """State of `bftkit.replication.replica.rollback.tracker` that survives a restart."""

    incarnations: tuple[Incarnation, ...] = ()
    """This replica's incarnations (process runs), oldest first."""
    peer_marks: tuple[tuple[str, ProgressMark], ...] = ()
    """The newest mark of each other replica, by name."""
    lost_mark: ProgressMark | None = None
    """Proof that the disk was rolled back. With it, the replica never votes again."""
    log: bytes = b""
    """Random identifier of this log, included in each of the replica's progress marks."""
    is_witnessed: bool = False
    """Whether enough members have stored a mark of this log, so that the replica may have voted."""


class SnapshotManifest(msgspec.Struct, frozen=True, array_like=True, forbid_unknown_fields=True):
    """Metadata that is stored atomically with a snapshot: its certificate and the transitions to its epoch.

    This allows the log to be trimmed up to the snapshot without losing either.
    """

    certificate: CheckpointCertificate
    links: WholeChain = ()
    """Every epoch transition since the first epoch."""
    database: Name = ""
    """Name of the database that holds the state of a typed application; empty if the file itself holds the state."""


class SignedSlot(msgspec.Struct, frozen=True, array_like=True, forbid_unknown_fields=True, gc=False):
    """A signed statement, as the signing guard restores it."""

    kind: str
    view: int
    position: int
    content: bytes


class StepRecord(msgspec.Struct, frozen=True, array_like=True, forbid_unknown_fields=True, gc=False):
    """Everything that one engine step persists: records of the engine, and the state of the signing guard."""

    records: tuple[bytes, ...]
    """The engine's records, encoded."""
    replaces_earlier: bool
    """Whether earlier step records of the epoch are obsolete. Then `signed` holds all signed slots, otherwise only
    new ones."""
    min_view: int
    """`SigningGuard.min_view` after the step."""
    low_watermark: int
    """`SigningGuard.low_watermark` after the step."""
    signed: tuple[SignedSlot, ...]


def split_body(payload: bytes) -> tuple[bytes, memoryview]:
    """Split a stored batch body into header and blob. Raise ValueError if the payload is too short."""
    end, left = 0, 1  # the header is one msgpack array, of scalars and nested arrays
    while left:
        head = payload[end : end + 3]
        if head and 0x90 <= head[0] <= 0x9F:  # fixarray
            end, left = end + 1, left + (head[0] & 0x0F)
        elif head.startswith(b"\xdc"):  # array 16
            end, left = end + 3, left + int.from_bytes(head[1:])
        elif end:
            end = _skip_scalar(payload, end)
        else:
            raise ValueError("stored batch body does not start with a header")
        left -= 1
    return payload[:end], memoryview(payload)[end:]


def _skip_scalar(payload: bytes, at: int) -> int:
    """Return the offset after the msgpack integer, boolean or short byte string that starts at `at`."""
    if at + 1 >= len(payload):
        raise ValueError("stored batch body is truncated")
    first = payload[at]
    # The msgpack formats uint 8 to uint 64, and bin 8: a type byte, then the value, or its length and the value.
    widths = {0xCC: 1, 0xCD: 2, 0xCE: 4, 0xCF: 8, 0xC4: 1 + payload[at + 1]}
    # A positive fixint, or false or true: the value is in the type byte.
    if first <= 0x7F or first in (0xC2, 0xC3):
        return at + 1
    if first in widths:
        return at + 1 + widths[first]
    raise ValueError("stored batch body does not start with a header")
