"""What a member asks its driver to do, and the results that the driver passes to `MemberMachine.done`.

The driver performs the effects of a turn in order, and then writes to each peer once. Some effects are outputs of the
replica, which have waited for the log as long as they must: `Append`, `DeleteBodies`, `Execute`, `SaveSnapshot`,
`StoreChunk`, `InstallSnapshot`, `LoadEngine`, `EnterEpoch` and the reports. A member with a signer also has the effect
`SignRequest`, whose result is a `SignAnswer`.
"""

from collections.abc import Hashable
from typing import Any, Protocol

import msgspec

from bftkit.app.execution.executor import Answer
from bftkit.app.execution.requests import Reason
from bftkit.core.checkpoint import CheckpointCertificate
from bftkit.core.merkle import MerkleRoot
from bftkit.core.statement import SignedBytes
from bftkit.replication.member.codec import Encoded
from bftkit.replication.replica import outputs
from bftkit.replication.replica.inputs import ChunksLost
from bftkit.replication.replica.messages import SnapshotChunk
from bftkit.replication.signer.messages import SignAnswer


class Connection(Hashable, Protocol):
    """The driver's handle for one connection of a client."""

    @property
    def public_key(self) -> bytes:
        """Return the key that the client has proved to hold."""
        ...

    @property
    def holder(self) -> bytes:
        """Return the name in the client's certificate. Shares count for it, because keys cost nothing."""
        ...


# -- peers ----------------------------------------------------------------------------------------


class TransmitFrame(msgspec.Struct, frozen=True, gc=False):
    """Queue a signed message for these peers."""

    peers: tuple[str, ...]
    encoded: Encoded
    message: Any


class TransmitBody(msgspec.Struct, frozen=True, gc=False):
    """Read a batch body from the log, and queue it for a peer; do nothing if it is deleted."""

    peer: str
    body: outputs.SendBody


class PausePeer(msgspec.Struct, frozen=True, gc=False):
    """Stop reading from a peer, or go on. A new connection is read in any case."""

    peer: str
    is_paused: bool


class TraceReceived(msgspec.Struct, frozen=True, gc=False):
    """A peer has sent a TRACE frame, which means nothing to the member. The batch that it names is appended later."""

    peer: str
    payload: bytes | memoryview


# -- clients --------------------------------------------------------------------------------------


class Respond(msgspec.Struct, frozen=True):
    """Write whole frames to a client, in one write."""

    connection: Connection
    frames: list[bytes]


class PauseClient(msgspec.Struct, frozen=True):
    """Stop reading from a client, or go on."""

    connection: Connection
    is_paused: bool


class Disconnect(msgspec.Struct, frozen=True):
    """Close the connection of a client that does not speak the protocol."""

    connection: Connection
    reason: str


class RunQueries(msgspec.Struct, frozen=True):
    """Query the present state for these readers: it is recent enough. Results: `Queried`."""

    readers: list[Any]


class RefuseRead(msgspec.Struct, frozen=True):
    """Tell a reader that it gets no answer here."""

    reader: Any
    reason: Reason


class StillReading(msgspec.Struct, frozen=True):
    """Tell these readers that the state machine is busy with queries, and that their answers will follow."""

    readers: list[Any]


class Announce(msgspec.Struct, frozen=True, gc=False):
    """Tell all clients, also later ones, whether they should send commands here."""

    problem: str
    """Why they should not; empty if they should."""


class AnnounceLead(msgspec.Struct, frozen=True, gc=False):
    """Tell all clients, also later ones, whether this member leads a crash-tolerant group: it saves them a hop."""

    leads: bool


# -- work that ends in a result -------------------------------------------------------------------


class Sync(msgspec.Struct, frozen=True, gc=False):
    """Make the log durable, then delete the records below an index. `Synced` follows, and no other `Sync` before it."""

    trim_below: int


class Synced(msgspec.Struct, frozen=True, gc=False):
    """The log is durable up to an index; None if the disk was full, so that nothing has changed."""

    index: int | None


class ReadChunk(msgspec.Struct, frozen=True, gc=False):
    """Read a chunk of a snapshot for a peer. `ChunkRead` follows."""

    epoch: int
    request: outputs.SendSnapshotChunk
    snapshot: tuple[CheckpointCertificate, MerkleRoot] | None


class ChunkRead(msgspec.Struct, frozen=True, gc=False):
    """A chunk for a peer; None if the snapshot is deleted or damaged."""

    job: ReadChunk
    chunk: SnapshotChunk | None


class ChunkStored(msgspec.Struct, frozen=True, gc=False):
    """The result of the replica's `StoreChunk`."""

    lost: ChunksLost | None


class PeerFrame(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """A frame whose signatures a shard verifies."""

    sender: int
    type: int
    payload: bytes


class Verify(msgspec.Struct, frozen=True, array_like=True):
    """Have the worker of a shard verify signatures. `Verified` follows, and no other job for that shard before it."""

    shard: int
    frames: list[PeerFrame]
    """Messages of the epoch that the driver has entered last."""
    claims: list[SignedBytes]
    """Signatures of clients: only the state knows whose they must be."""


class Verified(msgspec.Struct, frozen=True):
    """The signatures that the worker of a shard has found valid; none if it has failed."""

    shard: int
    valid: list[SignedBytes]


class Queried(msgspec.Struct, frozen=True, gc=False):
    """So many readers of `RunQueries` have their answers."""

    count: int


class RunChecks(msgspec.Struct, frozen=True):
    """Call `check_requests` where queries run. `Checked` follows, and no other `RunChecks` before it."""

    requests: list[bytes]


class Checked(msgspec.Struct, frozen=True):
    """For each request of `RunChecks`: why it is refused, or None."""

    refusals: list[Reason | None]


class BatchAnswers(msgspec.Struct, frozen=True):
    """The replies to the requests of one batch."""

    answers: list[Answer]
    trusted_origin: int | None = None
    """The member that has made the batch, if it was made and ordered in one crash-tolerant epoch."""
    epoch: int = 0
    """That epoch; in another one, the index may be another member's."""


class Applied(msgspec.Struct, frozen=True):
    """The result of the replica's `Execute`, `SaveSnapshot` and `InstallSnapshot`, or of a part of them."""

    batches: list[BatchAnswers]
    events: list[Any]
    """Inputs for the replica."""


class Sampled(msgspec.Struct, frozen=True, gc=False):
    """The driver has looked for work that does not end; it does so every `member.health.CHECK_MS`."""

    stall: str = ""
    """What is stalled, in words; empty if nothing is."""
    disk_hangs: bool = False


class SignerConnection(msgspec.Struct, frozen=True, gc=False):
    """The driver has connected to the signer, or cannot reach it."""

    problem: str = ""
    """Why there is no connection; empty for a new one."""


class HandedOver(msgspec.Struct, frozen=True, gc=False):
    """The member may stop: it has handed over, or has tried for long enough."""


Result = (
    Synced | ChunkRead | ChunkStored | Verified | Queried | Checked | Applied | Sampled | SignAnswer | SignerConnection
)
"""Everything that `Member.done` takes, besides inputs of the replica."""
