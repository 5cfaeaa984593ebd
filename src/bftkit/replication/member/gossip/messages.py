"""Messages between an observer and a *source*, which is a member or another observer that it has dialled.

Blocks flow from the source to the observer, and client requests flow in the opposite direction.
"""

from enum import IntEnum
from typing import Annotated, Any

import msgspec
from msgspec import Meta

from bftkit.core.batch import EncodedHeader
from bftkit.core.bounds import MAX_NAME, Digest, Number, Payload, RunSignature
from bftkit.core.certificate import QuorumCertificate
from bftkit.core.checkpoint import CheckpointCertificate
from bftkit.core.ids import ZERO_DIGEST, ReplicaIndex, digest_of
from bftkit.core.log import CommitEntry
from bftkit.core.merkle import MerkleRoot
from bftkit.protocol.reconfig.epoch_chain import Links
from bftkit.protocol.wire.codec import Codec
from bftkit.protocol.wire.framing import CAPS, FrameType
from bftkit.replication.replica.messages import (
    MAX_LISTED,
    EpochConfirmation,
    FetchHistory,
    FetchSnapshot,
    HistoryPage,
    SnapshotChunk,
)

MAX_GOSSIP_BYTES = 4 << 20
"""Maximum size of an encoded gossip message."""

MAX_RECORDS = 32
"""Maximum number of address records in one message."""

MAX_HOPS = 16
"""Maximum number of observers that relay a request on its way to a member."""

_Hops = Annotated[int, Meta(ge=0, le=MAX_HOPS)]
_Via = Annotated[tuple[Annotated[bytes, Meta(max_length=2 * MAX_NAME + 1)], ...], Meta(max_length=MAX_HOPS)]
_Request = Annotated[bytes, Meta(max_length=CAPS[FrameType.REQUEST])]
_Record = Annotated[bytes, Meta(max_length=1_024)]


class GossipMessage(msgspec.Struct, frozen=True, array_like=True, forbid_unknown_fields=True, gc=False):
    """Base class of gossip messages and their nested structures."""


class Reached(GossipMessage, frozen=True):
    """The replication progress of a member or an observer."""

    epoch: Number = 0
    """The latest epoch that the node knows."""
    position: Number = 0
    stable: Number = 0
    """Position of the node's latest checkpoint certificate."""

    def exceeds(self, other: "Reached") -> bool:
        """Return whether this node has an epoch, position or checkpoint that the other node lacks."""
        has_certificate = self.epoch == other.epoch and self.stable > other.stable
        return self.epoch > other.epoch or self.position > other.position or has_certificate


class CommitRun(GossipMessage, frozen=True):
    """Consecutive log entries from one epoch.

    In a crash-tolerant epoch, a member signs the entries because they carry no proofs.
    """

    epoch: Number
    entries: Annotated[tuple[CommitEntry, ...], Meta(min_length=1, max_length=MAX_LISTED)]
    signer: ReplicaIndex = 0
    signature: RunSignature = b""

    def statement(self, domain: bytes) -> bytes:
        """Return the bytes that a member signs to attest to these entries, prefixed with the epoch's `domain`."""
        return b"bftkit/run\x00" + domain + digest_of("run", (self.epoch, self.entries))


# -- to the source --------------------------------------------------------------------------------


class BeginVisit(GossipMessage, frozen=True, tag="visit"):
    """An observer's first message.

    The source responds with `Referral` and `Have`.
    """

    record: _Record
    """The observer's encoded address record, or empty bytes if the observer accepts no gossip connections."""


class ClaimSlot(GossipMessage, frozen=True, tag="claim"):
    """Claim a free serving slot at the source, or join the queue for a slot."""


class FetchSupply(GossipMessage, frozen=True, tag="fetch-supply"):
    """Request the log entries that follow `after`, or the batch bodies listed in `digests`.

    The source responds with one `Supply`.
    """

    after: Reached
    digests: Annotated[tuple[Digest, ...], Meta(max_length=MAX_LISTED)] = ()
    needs_state: bool = False
    """Whether the observer needs a snapshot instead of log entries."""
    through: Number = 0
    """The log position at which the response must end, or 0 for no constraint.

    If nonzero, the response must be a single commit run, which `CertifiedLog` verifies.
    """


class FetchConfirmations(GossipMessage, frozen=True, tag="fetch-confirmations"):
    """Request an `EpochConfirmation` from each member.

    An observer relays the request towards the members.
    """

    nonce: Digest
    via: _Via = ()
    """The names of the earlier senders, nearest first, or an empty tuple for the sender's own request."""


class WantRoot(GossipMessage, frozen=True, tag="want-root"):
    """Request a newer `SignedRoot`.

    An observer treats the request like one of its own, so its rate limit also ends any forwarding loop.
    """


class PassOn(GossipMessage, frozen=True, tag="pass-on"):
    """Forwards encoded client requests towards a member.

    There is no reply, because blocks contain the results.
    """

    requests: Annotated[tuple[_Request, ...], Meta(max_length=MAX_LISTED)]
    via: _Via = ()
    """The names of the earlier senders, nearest first and ending with the client."""


# -- to the observer ------------------------------------------------------------------------------


class Referral(GossipMessage, frozen=True, tag="referral"):
    """Encoded address records of members and other observers."""

    records: Annotated[tuple[_Record, ...], Meta(max_length=MAX_RECORDS)]


class SlotState(IntEnum):
    """Whether the observer holds a serving slot at the source and, if not, whether a slot is free."""

    TAKEN = 0
    FREE = 1
    YOURS = 2


class Have(GossipMessage, frozen=True, tag="have"):
    """A heartbeat that announces the data that a source can supply."""

    reached: Reached
    slot: SlotState
    hops: _Hops
    """The number of hops between the source and the members, or 0 if the source is a member."""


class Supply(GossipMessage, frozen=True, tag="supply"):
    """The response to `FetchSupply`, or to a `FetchSnapshot` for a snapshot that no longer exists."""

    links: Links = ()
    runs: Annotated[tuple[CommitRun, ...], Meta(max_length=65_536)] = ()
    bodies: Annotated[tuple[tuple[EncodedHeader, Payload], ...], Meta(max_length=MAX_LISTED)] = ()
    """The header and blob of each included batch."""
    stable: CheckpointCertificate | None = None
    snapshot: tuple[CheckpointCertificate, MerkleRoot] | None = None
    """The source's newest snapshot, offered in case the source lacks the log entries that the observer needs."""
    parent: Digest = ZERO_DIGEST
    """The commit hash that precedes the commit run, if the request specified `through`."""


class SignedRoot(GossipMessage, frozen=True, tag="signed-root"):
    """The newest root certificate, which a source sends once to each observer that holds a serving slot."""

    epoch: Number
    certificate: QuorumCertificate

    @property
    def position(self) -> int:
        """Return the position of the signed roots."""
        return self.certificate.statement.position


ToSource = BeginVisit | ClaimSlot | FetchSupply | FetchSnapshot | FetchConfirmations | WantRoot | PassOn | FetchHistory
ToObserver = Referral | Have | Supply | SnapshotChunk | EpochConfirmation | SignedRoot | HistoryPage

TO_SOURCE: Codec[Any] = Codec(ToSource)
TO_OBSERVER: Codec[Any] = Codec(ToObserver)
