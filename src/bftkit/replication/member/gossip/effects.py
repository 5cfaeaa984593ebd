"""The effects that a member's or observer's driver performs on gossip connections."""

from collections.abc import Callable

import msgspec

from bftkit.core.checkpoint import CheckpointCertificate
from bftkit.core.ids import canonical
from bftkit.core.merkle import MerkleRoot
from bftkit.replication.member.effects import Connection
from bftkit.replication.member.gossip.messages import GossipMessage
from bftkit.replication.replica.messages import ReplicaMessage, SnapshotChunk
from bftkit.replication.replica.outputs import SendSnapshotChunk


class SendGossip(msgspec.Struct, frozen=True):
    """Send a gossip message as one frame.

    The driver closes the connection if the send queue is full, and ignores this effect if the connection is already
    closed.
    """

    connection: Connection
    message: GossipMessage | ReplicaMessage
    digests: tuple[bytes, ...] = ()
    """Digests of the batch bodies to include in a `Supply`."""

    def payload(self, read_body: Callable[[bytes], tuple[bytes, bytes | memoryview] | None]) -> bytes:
        """Return the encoded message, including any requested batch bodies.

        Args:
            read_body: Returns the header and blob for a digest, or None if the body is not stored.
        """
        if not self.digests:
            return canonical(self.message)
        bodies = tuple(filter(None, map(read_body, self.digests)))
        return canonical(msgspec.structs.replace(self.message, bodies=bodies))


class CloseGossip(msgspec.Struct, frozen=True):
    """Close a gossip connection.

    The state machine ignores any later events from it.
    """

    connection: Connection
    reason: str
    is_fault: bool = False
    """Whether the connection is closed because the peer misbehaved, rather than routinely."""


class ReadGossipChunk(msgspec.Struct, frozen=True):
    """Read a snapshot chunk for an observer.

    The driver responds with `GossipChunkRead`.
    """

    connection: Connection
    request: SendSnapshotChunk
    snapshot: tuple[CheckpointCertificate, MerkleRoot]


class GossipChunkRead(msgspec.Struct, frozen=True):
    """The result of `ReadGossipChunk`.

    `chunk` is None if the snapshot was deleted or is corrupt.
    """

    job: ReadGossipChunk
    chunk: SnapshotChunk | None


class DialSource(msgspec.Struct, frozen=True, gc=False):
    """Connect to the client port of a member or an observer.

    The driver neither reports nor retries failures.
    """

    address: str
