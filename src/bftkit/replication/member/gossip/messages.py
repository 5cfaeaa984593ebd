"""Messages between an observer and a *source*: a member or another observer, which it has dialled.

Blocks flow from the source to the observer, and requests of clients the other way.
"""

from enum import IntEnum
from typing import Annotated, Any

import msgspec
from msgspec import Meta

from bftkit.core.batch import EncodedHeader
from bftkit.core.bounds import Digest, Number, Payload, RunSignature
from bftkit.core.checkpoint import CheckpointCertificate
from bftkit.core.ids import ZERO_DIGEST, ReplicaIndex, digest_of
from bftkit.core.log import CommitEntry
from bftkit.core.merkle import MerkleRoot
from bftkit.protocol.reconfig.epoch_chain import Links
from bftkit.protocol.wire.codec import Codec
from bftkit.protocol.wire.framing import CAPS, FrameType
from bftkit.replication.replica.messages import MAX_LISTED, EpochConfirmation, FetchSnapshot, SnapshotChunk

MAX_GOSSIP_BYTES = 4 << 20
"""Longest encoded message."""

MAX_RECORDS = 32
"""Most address records in one message."""

MAX_HOPS = 16
"""Most observers that a request passes on its way to a member."""

_Hops = Annotated[int, Meta(ge=0, le=MAX_HOPS)]
_Request = Annotated[bytes, Meta(max_length=CAPS[FrameType.REQUEST])]
_Record = Annotated[bytes, Meta(max_length=1_024)]


class GossipMessage(msgspec.Struct, frozen=True, array_like=True, forbid_unknown_fields=True, gc=False):
    """Base class of the messages and their parts."""


class Reached(GossipMessage, frozen=True):
    """How far a member or an observer is."""

    epoch: Number = 0
    """The newest epoch that it knows."""
    position: Number = 0
    stable: Number = 0
    """Position of its newest checkpoint certificate."""

    def exceeds(self, other: "Reached") -> bool:
        """Return whether this one has something that the other one can use."""
        has_certificate = self.epoch == other.epoch and self.stable > other.stable
        return self.epoch > other.epoch or self.position > other.position or has_certificate


class CommitRun(GossipMessage, frozen=True):
    """Successive positions of one epoch. If that is crash-tolerant they have no proofs, so a member signs the run."""

    epoch: Number
    entries: Annotated[tuple[CommitEntry, ...], Meta(min_length=1, max_length=MAX_LISTED)]
    signer: ReplicaIndex = 0
    signature: RunSignature = b""

    def statement(self, domain: bytes) -> bytes:
        """Return the bytes that the member signs in the domain of the epoch."""
        return b"bftkit/run\x00" + domain + digest_of("run", (self.epoch, self.entries))


# -- to the source --------------------------------------------------------------------------------


class BeginVisit(GossipMessage, frozen=True, tag="visit"):
    """The first message of an observer. `Referral` and `Have` follow."""

    record: _Record
    """Its encoded address record; empty if other observers cannot dial it."""


class ClaimPlace(GossipMessage, frozen=True, tag="claim"):
    """Take a free place at the source, or wait in line for one."""


class FetchSupply(GossipMessage, frozen=True, tag="fetch-supply"):
    """Request what follows, or else the batch bodies with these digests. One `Supply` follows."""

    after: Reached
    digests: Annotated[tuple[Digest, ...], Meta(max_length=MAX_LISTED)] = ()
    needs_state: bool = False
    """Whether only a snapshot helps."""
    through: Number = 0
    """If not 0, the answer must be one run that ends with this position; see `CertifiedLog`."""


class FetchConfirmations(GossipMessage, frozen=True, tag="fetch-confirmations"):
    """Request an `EpochConfirmation` from each member. An observer relays the request towards the members."""

    nonce: Digest
    hops: _Hops = 0
    """Observers that have relayed it."""


class PassOn(GossipMessage, frozen=True, tag="pass-on"):
    """Encoded requests of clients, on their way to a member. Nothing is sent back: the blocks have the results."""

    requests: Annotated[tuple[_Request, ...], Meta(max_length=MAX_LISTED)]
    hops: _Hops = 0
    """Observers that have passed them on before the sender."""


# -- to the observer ------------------------------------------------------------------------------


class Referral(GossipMessage, frozen=True, tag="referral"):
    """Encoded address records of members and other observers."""

    records: Annotated[tuple[_Record, ...], Meta(max_length=MAX_RECORDS)]


class PlaceState(IntEnum):
    """Whether a source serves an observer."""

    TAKEN = 0
    FREE = 1
    YOURS = 2


class Have(GossipMessage, frozen=True, tag="have"):
    """Announces what the source can supply. It is repeated as a sign of life."""

    reached: Reached
    place: PlaceState
    hops: _Hops
    """The source's distance from the members; 0 for a member."""


class Supply(GossipMessage, frozen=True, tag="supply"):
    """The answer to `FetchSupply`, and to a `FetchSnapshot` whose snapshot is gone."""

    links: Links = ()
    runs: Annotated[tuple[CommitRun, ...], Meta(max_length=65_536)] = ()
    bodies: Annotated[tuple[tuple[EncodedHeader, Payload], ...], Meta(max_length=MAX_LISTED)] = ()
    """Header and blob of batches."""
    stable: CheckpointCertificate | None = None
    snapshot: tuple[CheckpointCertificate, MerkleRoot] | None = None
    """The source's newest snapshot, if its log may not suffice."""
    parent: Digest = ZERO_DIGEST
    """In the answer to a request with `through`, the commit hash before the run."""


ToSource = BeginVisit | ClaimPlace | FetchSupply | FetchSnapshot | FetchConfirmations | PassOn
ToObserver = Referral | Have | Supply | SnapshotChunk | EpochConfirmation

TO_SOURCE: Codec[Any] = Codec(ToSource)
TO_OBSERVER: Codec[Any] = Codec(ToObserver)
