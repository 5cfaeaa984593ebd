"""What a driver does on the connections of observers, for a member or for an observer."""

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
    """Write `payload` as one frame. Close the connection if its queue is full; do nothing if it has ended."""

    connection: Connection
    message: GossipMessage | ReplicaMessage
    digests: tuple[bytes, ...] = ()
    """The batch bodies that a `Supply` is to carry."""

    def payload(self, read_body: Callable[[bytes], tuple[bytes, bytes | memoryview] | None]) -> bytes:
        """Return the encoded message; `read_body` returns header and blob for a digest, or None."""
        if not self.digests:
            return canonical(self.message)
        bodies = tuple(filter(None, map(read_body, self.digests)))
        return canonical(msgspec.structs.replace(self.message, bodies=bodies))


class CloseGossip(msgspec.Struct, frozen=True):
    """Close a connection. The machine has forgotten it, and ignores what is still reported of it."""

    connection: Connection
    reason: str
    is_fault: bool = False
    """Whether the other side has sent something false, or too little; else this is routine."""


class ReadGossipChunk(msgspec.Struct, frozen=True):
    """Read a chunk of a snapshot for an observer. `GossipChunkRead` follows."""

    connection: Connection
    request: SendSnapshotChunk
    snapshot: tuple[CheckpointCertificate, MerkleRoot]


class GossipChunkRead(msgspec.Struct, frozen=True):
    """A chunk for an observer; None if the snapshot is deleted or damaged."""

    job: ReadGossipChunk
    chunk: SnapshotChunk | None


class DialSource(msgspec.Struct, frozen=True, gc=False):
    """Connect to a client port, and accept a member or an observer there. Report success only, and do not retry."""

    address: str
