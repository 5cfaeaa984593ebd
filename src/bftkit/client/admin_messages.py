"""Admin requests to one node, outside the replicated log, and the responses: all message types."""

import msgspec

from bftkit.core.checkpoint import CheckpointCertificate
from bftkit.reconfig.commands import CancelChange, ProposeChange
from bftkit.reconfig.epoch_chain import EpochTransition
from bftkit.reconfig.inclusion_proof import InclusionProof
from bftkit.wire.codec import Codec

READS_ARE_ORDERED = "the engine orders reads in the log"
"""Reason for refusing a "read" where a replica cannot know whether its own state is recent."""

NOTIFICATION = 0
"""Id of responses without a request: a node sends its `EpochHistory` when it enters another epoch."""

AVAILABILITY = -1
"""Id of the responses in which a node says whether clients should send it commands (`ok`), or why not (`body`). It
sends one on each new connection, and one whenever that changes."""


class AdminRequest(msgspec.Struct, frozen=True, array_like=True, forbid_unknown_fields=True, gc=False):
    """A request to one node, which `verb` selects.

    ========= =============================================================== ============================
    verb      the node returns or does                                        body
    ========= =============================================================== ============================
    status    its status, as JSON                                             empty
    machine   a `MachineReport`, as JSON                                      empty
    explain   what it waits for, in sentences, as JSON                        empty
    profile   a `CpuProfile`; for operators only                              a `ProfileOrder`
    backup    its snapshots, or a chunk of one; for operators only             a `BackupRequest`
    lineage   the `EpochHistory` since an epoch                               the epoch, decimal
    prove     the batch at a height, with an `InclusionProof`                 the height, decimal
    prove-row a row at a certified checkpoint, as a `RowAnswer`               a `RowRequest`
    change    orders a command of the operators                               the encoded command
    over      whether a change can no longer take effect, as JSON             digest of the change
    rehearse  the result of a change, without making it, as JSON              the change
    query     the application's answer, from a state that may be old          the query
    read      the same, after executing everything that was decided before    the query
    ========= =============================================================== ============================

    "query" and "read" do not change the state.
    """

    id: int
    """Number of the request; the response repeats it."""
    verb: str
    body: bytes = b""


class AdminResponse(msgspec.Struct, frozen=True, array_like=True, forbid_unknown_fields=True, gc=False):
    """The response to an `AdminRequest`."""

    id: int
    ok: bool
    body: bytes
    """What the verb returns; if `ok` is false, the reason as text."""
    height: int = 0
    """Height up to which the application had executed the log."""
    retry: bool = False
    """If `ok` is false: whether another node, or this one later, may answer."""


OperatorsCommand = ProposeChange | CancelChange
"""What operators may send as "change"."""


class EpochHistory(msgspec.Struct, frozen=True, array_like=True, forbid_unknown_fields=True):
    """The epoch that a node is in, and the transitions that led there from an epoch that the requester knows."""

    epoch: int
    """The epoch that the node is in."""
    height: int
    """Height up to which it has executed the log."""
    phase: str
    """Progress of the reconfiguration under way; empty without one."""
    change: bytes
    """Digest of the reconfiguration under way; empty without one."""
    ends_at: int
    """Last height of the epoch; 0 until that is ordered."""
    links: tuple[EpochTransition, ...]
    """The transitions after the requested epoch, as many as fit; request the rest from the last of them on."""
    pauses_ms: tuple[tuple[int, int, int], ...] = ()
    """(epoch, pause, part of it): how long this node executed nothing before the epoch's first position, and how much
    of that time had passed when the epoch began."""


class RowRequest(msgspec.Struct, frozen=True, array_like=True, forbid_unknown_fields=True):
    """A request for the proof of a row."""

    row: bytes
    """Its key, see `bftkit.typed.keys`."""
    height: int
    """The state must be of this height or a later one."""


class RowAnswer(msgspec.Struct, frozen=True, array_like=True, forbid_unknown_fields=True):
    """The stable checkpoint of a node, and the steps from its state root to a row."""

    checkpoint: CheckpointCertificate
    steps: tuple[bytes, ...]


ROW_REQUESTS: Codec[RowRequest] = Codec(RowRequest)
ROW_ANSWERS: Codec[RowAnswer] = Codec(RowAnswer)
EPOCH_HISTORIES: Codec[EpochHistory] = Codec(EpochHistory)
COMMANDS: Codec[OperatorsCommand] = Codec(OperatorsCommand)
PROOFS: Codec[InclusionProof] = Codec(InclusionProof)
