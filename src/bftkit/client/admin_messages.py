"""Message types for admin requests, which a single node serves outside the replicated log."""

from enum import IntEnum
from typing import Annotated

import msgspec
from msgspec import Meta

from bftkit.app.execution.blocks import BlockSummary
from bftkit.app.execution.requests import Reason, Result, SessionId
from bftkit.app.execution.sessions import TAG_BYTES
from bftkit.core.batch import TimeMs
from bftkit.core.bounds import (
    MAX_RESULT_BYTES,
    Digest,
    Integer,
    Number,
    OptionalDigest,
    Payload,
    PublicKey,
    Signature,
    Text,
    clipped,
)
from bftkit.core.checkpoint import CheckpointCertificate
from bftkit.core.ids import PUBLIC_KEY_BYTES
from bftkit.protocol.reconfig.approvals import Approvals
from bftkit.protocol.reconfig.change import Change
from bftkit.protocol.reconfig.commands import ApproveChange, CancelChange, ProposeChange
from bftkit.protocol.reconfig.epoch_chain import MAX_EPOCHS, Links
from bftkit.protocol.reconfig.inclusion_proof import InclusionProof
from bftkit.protocol.state.proof import ProofSteps
from bftkit.protocol.wire.codec import Codec
from bftkit.protocol.wire.signed_transaction import MAX_TRANSACTION_BYTES
from bftkit.replication.replica.messages import EpochConfirmation

NOTIFICATION = 0
"""Response id of the unsolicited `EpochHistory` that a node sends when it enters a new epoch."""

AVAILABILITY = -1
"""Response id of availability notifications.

A node sends a notification on each new connection and whenever its availability changes. If `refusal` is set, clients
should send their commands to another node.
"""

LEADERSHIP = -2
"""Response id of leadership notifications.

A node sends a notification whenever the leader changes, and repeats the latest notification on each new connection.
The body is the leader's name, or empty if there is none or leaders take turns. `refusal` is set unless the node itself
is that leader.
"""


CONFIRMATION = -3
"""Id of the responses to `GetConfirmations`."""

SESSION_CHECK = -4
"""Id of the responses to `CheckSession`."""

SLOW_APPLICATION = -5
"""Response id of notifications about slow application code, which a client uses only to explain its timeouts.

`refusal` is set while commands or queries keep the node busy.
"""

OperatorsCommand = ProposeChange | ApproveChange | CancelChange
"""A command that operators can submit to the log."""


MAX_SUMMARIES = 256
"""Maximum number of blocks in a `BlockList`."""
BODIES_BYTES = 512 * 1024
"""Maximum size of a `GetBodies` response, in bytes."""


# The tags are part of the protocol with clients, so they must not change.
class _Operation(msgspec.Struct, frozen=True, array_like=True, forbid_unknown_fields=True):
    """Base class for the operations that an `AdminRequest` can carry."""


class GetStatus(_Operation, frozen=True, tag=0):
    """A request for the node's `NodeStatus`, as JSON."""


class GetMachine(_Operation, frozen=True, tag=1):
    """A request for the node's `MachineReport`, as JSON."""


class GetExplanation(_Operation, frozen=True, tag=2):
    """A request to explain what the node is waiting for, as a JSON list of sentences."""


class GetEpochs(_Operation, frozen=True, tag=3):
    """A request for the `EpochHistory` since the epoch `after`."""

    after: Number
    nonce: OptionalDigest = b""
    """A nonce that a member echoes to confirm its epoch.

    The connection is authenticated, so no signature is needed.
    """


class GetConfirmations(_Operation, frozen=True, tag=17):
    """A request to relay each member's `EpochConfirmation` to a client that cannot reach a quorum itself."""

    nonce: Digest


class StaleQuery(_Operation, frozen=True, tag=4):
    """Query the application's local state, which may be stale."""

    query: Payload


class LinearizableQuery(_Operation, frozen=True, tag=5):
    """Query the application once its state has reached the read index (see `member.reads`)."""

    query: Payload
    epoch: Number
    """The client's epoch.

    A node in a different epoch refuses, because the client would misinterpret its answer.
    """


class ProveBatch(_Operation, frozen=True, tag=6):
    """A request for the batch at `height`, with an `InclusionProof`."""

    height: Number


class ProveRow(_Operation, frozen=True, tag=7):
    """A request for a `RowAnswer` that proves a row in a state that a quorum has signed."""

    row: Payload
    """The encoded row key (see `bftkit.app.typed.keys`)."""
    height: Number
    """Minimum height of the state."""


class SubmitChange(_Operation, frozen=True, tag=8):
    """Submit an operator command for ordering.

    This is the only admin operation that goes through the log.
    """

    command: OperatorsCommand


class TryChange(_Operation, frozen=True, tag=9):
    """A request for a dry run of a reconfiguration, answered with a `DryRun` as JSON."""

    change: Change


class PauseGoverning(_Operation, frozen=True, tag=27):
    """A request that a member of the operator's own organization sign no reconfiguration for the application."""

    duration_ms: Number
    """The length of the pause, which replaces any earlier pause."""


class IsChangeClosed(_Operation, frozen=True, tag=10):
    """A request to check whether the reconfiguration with this digest can no longer start."""

    digest: Digest


class CheckSession(_Operation, frozen=True, tag=28):
    """A request that a member echoes if the client's session is open in its state. Otherwise the response is empty."""

    session: SessionId
    asked_at: Integer
    """The client's monotonic time, which distinguishes the responses from those to an earlier check."""


class GetRevocations(_Operation, frozen=True, tag=24):
    """A request for the unexpired revocations by one key of an authority."""

    issuer: PublicKey


class GetSnapshot(_Operation, frozen=True, tag=11):
    """An operator's request for the node's `SnapshotList` or for one snapshot chunk."""

    operator: Annotated[bytes, Meta(max_length=PUBLIC_KEY_BYTES)]
    """Public key of the operator who signed the request."""
    signature: Signature
    height: Number = 0
    """The snapshot's exact height if `chunk` is set, and its minimum height otherwise.

    The node takes a new snapshot if it has none at or above the minimum height.
    """
    chunk: Number | None = None
    compacts: bool = False
    """Whether to erase the log and the states before `height` instead. The response is a `CompactionStage`."""


class Listen(_Operation, frozen=True, tag=12):
    """Restrict this connection to the replies that its client is waiting for.

    The node does not respond.

    By default, every member sends a connection all replies addressed to the client's key.
    """

    tag: Annotated[bytes, msgspec.Meta(min_length=TAG_BYTES, max_length=TAG_BYTES)] | None
    """The suffix shared by this client's nonces, or None if the client also uses other clients' sessions."""
    one_suffices: bool
    """Whether the client accepts a single reply.

    If so, only the member that received a request replies to it in a crash-tolerant epoch.
    """


class GetBlocks(_Operation, frozen=True, tag=13):
    """A request for a `BlockList` of the blocks above height `after`.

    The node responds as soon as it has executed such a block.
    """

    after: Number


class GetBodies(_Operation, frozen=True, tag=14):
    """A request for a byte range of the concatenated block bodies, starting with the block at height `first`."""

    first: Number
    offset: Number
    length: Number


class FindTransaction(_Operation, frozen=True, tag=19):
    """A request for a `FoundTransaction`. The response is empty if the node's history lacks the transaction."""

    hash: Digest
    height: Number
    """The height that the node must have executed before it reports the transaction as absent."""


class AwaitChange(_Operation, frozen=True, tag=15):
    """Wait until the node's answer to a query changes, then return an empty response."""

    query: Payload
    digest: OptionalDigest
    """SHA-256 digest of the client's current answer."""


class CancelWatch(_Operation, frozen=True, tag=16):
    """Release the pending `AwaitChange` that has the id of this request, so that it no longer counts as waiting."""


Subscription = GetBlocks | AwaitChange
"""Long-polling operations.

The node eventually times them out as unavailable, and the client retries.
"""

NodeOperation = (
    GetStatus
    | GetMachine
    | GetExplanation
    | GetEpochs
    | ProveBatch
    | ProveRow
    | SubmitChange
    | TryChange
    | PauseGoverning
    | IsChangeClosed
    | CheckSession
    | GetRevocations
    | GetSnapshot
    | GetBodies
    | FindTransaction
)
"""The operations that do not query the application."""

AnyQuery = StaleQuery | LinearizableQuery
"""The operations that query the application.

`STILL_READING` responses may precede the answer.
"""

AdminOperation = NodeOperation | AnyQuery | Subscription | CancelWatch | Listen | GetConfirmations
"""Any operation that a client can request outside a session."""


WITHOUT_LEASE = frozenset(
    (GetStatus, GetMachine, GetExplanation, GetEpochs, StaleQuery, SubmitChange, TryChange, GetSnapshot)
)
"""Operations whose responses a client accepts without an epoch lease, because they must work without a quorum."""


class AdminRequest(msgspec.Struct, frozen=True, array_like=True, forbid_unknown_fields=True, gc=False):
    """A request to one node."""

    id: Integer
    """The request id, which the response echoes."""
    operation: AdminOperation


class AdminResponse(msgspec.Struct, frozen=True, array_like=True, forbid_unknown_fields=True, gc=False):
    """The response to an `AdminRequest`."""

    id: Integer
    body: Annotated[bytes, Meta(max_length=2 * MAX_RESULT_BYTES)] = b""
    """The operation's result.

    Empty for refusals, except that `STALLED` carries `NodeStatus.stalled_command` as JSON.
    """
    height: Number = 0
    """Height up to which the application had executed the log."""
    refusal: Reason | None = None
    """Why the node refused the request, or None on success."""
    run_us: Number = 0
    """The time for which the node has run the request's query, in microseconds.

    It is only a diagnostic, and differs between responses that agree.
    """

    @property
    def is_final(self) -> bool:
        """Whether this is a result or a permanent refusal, so that retrying would not help."""
        return self.refusal is None or not self.refusal.is_temporary


class ChangeStep(IntEnum):
    """A replica's progress through a reconfiguration.

    The values are part of the client protocol.
    """

    PREPARING = 0
    """Members are preparing for the next epoch."""
    NOT_READY = 1
    """This replica cannot join the next epoch."""
    WAITS_FOR_TIME = 2
    """Enough members are ready, but the scheduled time has not arrived."""
    END_ORDERED = 3
    """The last height of the epoch has been ordered."""
    SEALED = 4
    """The epoch has ended."""
    CERTIFYING = 5
    """Members are signing the starting state of the next epoch."""


class ChangePhase(msgspec.Struct, frozen=True, array_like=True, forbid_unknown_fields=True, gc=False):
    """Reconfiguration progress at one replica, as a machine-readable `step` and a human-readable `text`."""

    step: ChangeStep
    text: Text

    def __post_init__(self) -> None:
        msgspec.structs.force_setattr(self, "text", clipped(self.text))  # it may quote an engine's exception


class EpochHistory(msgspec.Struct, frozen=True, array_like=True, forbid_unknown_fields=True):
    """A node's current epoch, and the transitions since the last epoch known to the requester."""

    epoch: Number
    """The node's current epoch."""
    height: Number
    """Height up to which the node has executed the log."""
    phase: ChangePhase | None
    """Progress of the pending reconfiguration, if any."""
    change: OptionalDigest
    """Digest of the pending reconfiguration, or empty if there is none."""
    ends_at: Number
    """Last height of the epoch, or 0 until the end of the epoch has been ordered."""
    links: Links
    """The transitions after the requested epoch.

    If they do not all fit, the client requests the rest separately.
    """
    pauses_ms: Annotated[tuple[tuple[Number, Integer, Integer], ...], Meta(max_length=MAX_EPOCHS)] = ()
    """Tuples of (epoch, pause, handover), with durations in milliseconds.

    The pause is how long callers at this node waited for the epoch's first replies. The handover is the part of the
    pause before the epoch began.
    """
    nonce: OptionalDigest = b""
    """The nonce of the request, if the node confirms that it is a member of `epoch`."""
    is_displaceable: bool = False
    """Whether a request that enough operators have signed would displace the pending reconfiguration."""
    approvals: Approvals = ()
    """The operators' approvals in this epoch."""


class RowAnswer(msgspec.Struct, frozen=True, array_like=True, forbid_unknown_fields=True):
    """A node's newest signed roots, and the Merkle path from the state root to a row."""

    checkpoint: CheckpointCertificate
    steps: ProofSteps
    schema_steps: ProofSteps


class BlockList(msgspec.Struct, frozen=True, array_like=True, forbid_unknown_fields=True):
    """A node's response to `GetBlocks`."""

    oldest: Number
    """The first height above `GetBlocks.after` that the node can serve, now or once the block is executed."""
    blocks: Annotated[tuple[BlockSummary, ...], msgspec.Meta(max_length=MAX_SUMMARIES)]
    """Consecutive blocks starting at height `GetBlocks.after` + 1, or empty if the node lacks that block."""


class FoundTransaction(msgspec.Struct, frozen=True, array_like=True, forbid_unknown_fields=True):
    """A node's response to `FindTransaction`, which reveals nothing about the block's other commands."""

    height: Number
    time_ms: TimeMs
    transaction: Annotated[bytes, Meta(max_length=MAX_TRANSACTION_BYTES)]
    result: Result


FOUND_TRANSACTIONS: Codec[FoundTransaction] = Codec(FoundTransaction)
BLOCK_LISTS: Codec[BlockList] = Codec(BlockList)
ADMIN_REQUESTS: Codec[AdminRequest] = Codec(AdminRequest)
CONFIRMATIONS: Codec[EpochConfirmation] = Codec(EpochConfirmation)
ROW_ANSWERS: Codec[RowAnswer] = Codec(RowAnswer)
EPOCH_HISTORIES: Codec[EpochHistory] = Codec(EpochHistory)
PROOFS: Codec[InclusionProof] = Codec(InclusionProof)
