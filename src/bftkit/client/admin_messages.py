"""Admin requests to one node, outside the replicated log, and the responses: all message types."""

from enum import IntEnum
from typing import Annotated

import msgspec
from msgspec import Meta

from bftkit.app.execution.blocks import BlockSummary
from bftkit.app.execution.requests import Reason
from bftkit.app.execution.sessions import TAG_BYTES
from bftkit.core.bounds import (
    MAX_RESULT_BYTES,
    Digest,
    Integer,
    Number,
    OptionalDigest,
    Payload,
    Signature,
    Text,
    clipped,
)
from bftkit.core.checkpoint import CheckpointCertificate
from bftkit.core.epoch import Genesis
from bftkit.core.ids import PUBLIC_KEY_BYTES
from bftkit.host.config.chain_file import AddressHints
from bftkit.host.network.addresses.record import AddressRecords
from bftkit.protocol.reconfig.change import Change
from bftkit.protocol.reconfig.commands import CancelChange, ProposeChange
from bftkit.protocol.reconfig.epoch_chain import MAX_EPOCHS, Links
from bftkit.protocol.reconfig.inclusion_proof import InclusionProof
from bftkit.protocol.state.proof import ProofSteps
from bftkit.protocol.wire.codec import Codec
from bftkit.replication.replica.messages import EpochConfirmation

NOTIFICATION = 0
"""Id of responses without a request: a node sends its `EpochHistory` when it enters another epoch."""

AVAILABILITY = -1
"""Id of the responses in which a node says whether clients should send it commands, or why not (`refusal`). It
sends one on each new connection, and one whenever that changes."""

LEADERSHIP = -2
"""Id of the responses in which a node of a crash-tolerant epoch says whether it leads, or not (`refusal`). It sends one
whenever that changes, and the last one on each new connection."""


CONFIRMATION = -3
"""Id of the responses to `GetConfirmations`."""

OperatorsCommand = ProposeChange | CancelChange
"""What operators may have ordered."""


MAX_SUMMARIES = 256
"""Most blocks in one `BlockList`."""
BODIES_BYTES = 512 * 1024
"""Most bytes in the response to one `GetBodies`."""


# The tags are part of the protocol with clients, so they must not change.
class _Operation(msgspec.Struct, frozen=True, array_like=True, forbid_unknown_fields=True):
    """Base class of what an `AdminRequest` asks for."""


class GetStatus(_Operation, frozen=True, tag=0):
    """Return the `NodeStatus`, as JSON."""


class GetMachine(_Operation, frozen=True, tag=1):
    """Return a `MachineReport`, as JSON."""


class GetExplanation(_Operation, frozen=True, tag=2):
    """Return what the node waits for, as a JSON list of sentences."""


class GetEpochs(_Operation, frozen=True, tag=3):
    """Return the `EpochHistory` after an epoch."""

    after: Number
    nonce: OptionalDigest = b""
    """A member repeats it to confirm its epoch. The connection is authenticated, so no signature is needed."""


class GetConfirmations(_Operation, frozen=True, tag=17):
    """Relay an `EpochConfirmation` from each member, for a client that does not reach a quorum itself."""

    nonce: Digest


class StaleQuery(_Operation, frozen=True, tag=4):
    """Return the application's answer, from a state that may be old."""

    query: Payload


class LinearizableQuery(_Operation, frozen=True, tag=5):
    """Return the application's answer, from a state that has reached the read index: see `member.reads`."""

    query: Payload
    epoch: Number
    """A node in another epoch refuses: its answer would mean something else than the client thinks."""


class ProveBatch(_Operation, frozen=True, tag=6):
    """Return the batch at a height, with an `InclusionProof`."""

    height: Number


class ProveRow(_Operation, frozen=True, tag=7):
    """Return a row at a certified checkpoint, as a `RowAnswer`."""

    row: Payload
    """Its key, see `bftkit.app.typed.keys`."""
    height: Number
    """The state must be of this height or a later one."""


class SubmitChange(_Operation, frozen=True, tag=8):
    """Have a command of the operators ordered. No other operation goes through the log."""

    command: OperatorsCommand


class TryChange(_Operation, frozen=True, tag=9):
    """Return the result of a change without making it: a `DryRun`, as JSON."""

    change: Change


class IsChangeClosed(_Operation, frozen=True, tag=10):
    """Return whether the change with this digest can no longer begin, as JSON."""

    digest: Digest


class GetSnapshot(_Operation, frozen=True, tag=11):
    """Return the `SnapshotList` of the node, or one chunk of a snapshot; for operators only."""

    operator: Annotated[bytes, Meta(max_length=PUBLIC_KEY_BYTES)]
    """Public key of the operator who signs."""
    signature: Signature
    height: Number = 0
    """With `chunk`, the height of its snapshot. Without: the node takes a snapshot unless it has one as high."""
    chunk: Number | None = None


class Listen(_Operation, frozen=True, tag=12):
    """Send this connection only the replies that it waits for; there is no response.

    Without it, a connection gets every reply to its key, from every member.
    """

    tag: Annotated[bytes, msgspec.Meta(min_length=TAG_BYTES, max_length=TAG_BYTES)] | None
    """The end of all nonces of this client; None if it uses sessions of others too."""
    one_suffices: bool
    """Whether the client accepts a single reply. In a crash-tolerant epoch, only the member that has taken a request
    then answers it."""


class GetBlocks(_Operation, frozen=True, tag=13):
    """Return a `BlockList` of the blocks after a height, as soon as the node has executed one."""

    after: Number


class GetBodies(_Operation, frozen=True, tag=14):
    """Return a part of the encoded bodies of the blocks from a height on, which follow each other without a frame."""

    first: Number
    offset: Number
    length: Number


class AwaitChange(_Operation, frozen=True, tag=15):
    """Return nothing, as soon as the node's answer to a query is another one."""

    query: Payload
    digest: OptionalDigest
    """SHA-256 of the answer that the client has."""


class OfferEpochs(_Operation, frozen=True, tag=20):
    """Show a machine of a sharded cluster where a group is, and return its failure domain; for operators only."""

    genesis: Genesis
    links: Links
    """The next part of the chain."""
    is_last: bool
    addresses: AddressHints
    """As in a chain file."""
    records: AddressRecords


class GetChangedHeight(_Operation, frozen=True, tag=16):
    """Return what a barrier would, in the state of an observer: see `ReadRequest`."""


Subscription = GetBlocks | AwaitChange
"""The operations that wait. After some time the node refuses them as unavailable, and the client repeats them."""

NodeOperation = (
    GetStatus
    | GetMachine
    | GetExplanation
    | GetEpochs
    | ProveBatch
    | ProveRow
    | SubmitChange
    | TryChange
    | IsChangeClosed
    | GetSnapshot
    | GetBodies
    | OfferEpochs
    | GetChangedHeight
)
"""The operations that do not query the application."""

AnyQuery = StaleQuery | LinearizableQuery
"""The operations that do. Responses with the code `STILL_READING` may come before the answer."""

AdminOperation = NodeOperation | AnyQuery | Subscription | Listen | GetConfirmations
"""Everything that a node does for one client, outside its sessions."""


WITHOUT_LEASE = frozenset(
    (GetStatus, GetMachine, GetExplanation, GetEpochs, StaleQuery, SubmitChange, TryChange, OfferEpochs, GetSnapshot)
)
"""The operations whose responses a client takes without an epoch lease: they must work while a quorum is down."""


class AdminRequest(msgspec.Struct, frozen=True, array_like=True, forbid_unknown_fields=True, gc=False):
    """A request to one node."""

    id: Integer
    """Number of the request; the response repeats it."""
    operation: AdminOperation


class AdminResponse(msgspec.Struct, frozen=True, array_like=True, forbid_unknown_fields=True, gc=False):
    """The response to an `AdminRequest`."""

    id: Integer
    body: Annotated[bytes, Meta(max_length=2 * MAX_RESULT_BYTES)] = b""
    """What the operation returns. A refusal has none, except `STALLED`: the `NodeStatus.stalled_command`, as JSON."""
    height: Number = 0
    """Height up to which the application had executed the log."""
    refusal: Reason | None = None
    """Why the node does not serve the request; None if it does."""

    @property
    def is_final(self) -> bool:
        """Return whether this is an answer or a refusal for good, so that repeating the request would not help."""
        return self.refusal is None or not self.refusal.is_temporary


class ChangeStep(IntEnum):
    """How far a replica is with a reconfiguration. The numbers are part of the protocol with clients."""

    PREPARING = 0
    """Members are getting ready."""
    NOT_READY = 1
    """This replica cannot join the next epoch."""
    WAITS_FOR_TIME = 2
    """Enough members are ready, and only the chosen time is missing."""
    END_ORDERED = 3
    """The last height of the epoch is ordered."""
    SEALED = 4
    """The epoch has ended."""
    CERTIFYING = 5
    """Members sign what the next epoch starts from."""


class ChangePhase(msgspec.Struct, frozen=True, array_like=True, forbid_unknown_fields=True, gc=False):
    """The progress of a reconfiguration at one replica: programs decide by `step`, people read `text`."""

    step: ChangeStep
    text: Text

    def __post_init__(self) -> None:
        msgspec.structs.force_setattr(self, "text", clipped(self.text))  # it may quote an engine's exception


class EpochHistory(msgspec.Struct, frozen=True, array_like=True, forbid_unknown_fields=True):
    """The epoch that a node is in, and the transitions that led there from an epoch that the requester knows."""

    epoch: Number
    """The epoch that the node is in."""
    height: Number
    """Height up to which it has executed the log."""
    phase: ChangePhase | None
    """Progress of the reconfiguration under way; None without one."""
    change: OptionalDigest
    """Digest of the reconfiguration under way; empty without one."""
    ends_at: Number
    """Last height of the epoch; 0 until that is ordered."""
    links: Links
    """The transitions after the requested epoch, as many as fit; request the rest from the last of them on."""
    pauses_ms: Annotated[tuple[tuple[Number, Integer, Integer], ...], Meta(max_length=MAX_EPOCHS)] = ()
    """(epoch, pause, part of it): how long callers had to wait at this node for the epoch's first replies, and how
    much of that time had passed when the epoch began."""
    nonce: OptionalDigest = b""
    """The nonce of the request, if the node confirms that it is a member of `epoch`."""


class RowAnswer(msgspec.Struct, frozen=True, array_like=True, forbid_unknown_fields=True):
    """The stable checkpoint of a node, and the steps from its state root to a row."""

    checkpoint: CheckpointCertificate
    steps: ProofSteps
    schema_steps: ProofSteps


class BlockList(msgspec.Struct, frozen=True, array_like=True, forbid_unknown_fields=True):
    """The blocks of a node after a height."""

    oldest: Number
    """The first height after it that the node has, or will have."""
    blocks: Annotated[tuple[BlockSummary, ...], msgspec.Meta(max_length=MAX_SUMMARIES)]
    """Some successive blocks; none unless the node has the very next one."""


BLOCK_LISTS: Codec[BlockList] = Codec(BlockList)
ADMIN_REQUESTS: Codec[AdminRequest] = Codec(AdminRequest)
CONFIRMATIONS: Codec[EpochConfirmation] = Codec(EpochConfirmation)
ROW_ANSWERS: Codec[RowAnswer] = Codec(RowAnswer)
EPOCH_HISTORIES: Codec[EpochHistory] = Codec(EpochHistory)
PROOFS: Codec[InclusionProof] = Codec(InclusionProof)
