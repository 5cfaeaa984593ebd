"""Read snapshot chunks for lagging members, and store the chunks that this node downloads."""

from bftkit.core.checkpoint import CheckpointCertificate
from bftkit.core.merkle import MerkleRoot
from bftkit.host.storage.snapshots.store import SnapshotStore
from bftkit.node.state.in_database import StateInDatabase
from bftkit.node.state.keeper import StateKeeper
from bftkit.replication.replica.inputs import ChunksLost
from bftkit.replication.replica.messages import SnapshotChunk
from bftkit.replication.replica.outputs import SendSnapshotChunk, StoreChunk


def served_chunk(
    state: StateKeeper, held: tuple[CheckpointCertificate, MerkleRoot] | None, output: SendSnapshotChunk
) -> SnapshotChunk | None:
    """Return a requested snapshot chunk, or None if the snapshot was deleted or the chunk is damaged."""
    if held is None:
        return None
    certificate, head = held
    if isinstance(state, StateInDatabase):
        nodes = state.serve_nodes(certificate.checkpoint.height, output.offsets)
        return None if nodes is None else SnapshotChunk(output.position, head, output.number, nodes, ())
    chunk = state.serve(certificate.checkpoint.height, output.number)
    return None if chunk is None else SnapshotChunk(output.position, head, output.number, *chunk)


def keep_chunk(snapshots: SnapshotStore, output: StoreChunk, now: int) -> ChunksLost | None:
    """Store a downloaded snapshot chunk.

    Returns:
        None on success, or a `ChunksLost` event for the replica on failure.
    """
    is_kept = snapshots.receive(output.height, output.head, output.number, output.data)
    return None if is_kept else ChunksLost(now, output.head)
