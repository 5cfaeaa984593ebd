"""Read and write snapshot chunks in a thread, for lagging members and for the downloads of this node."""

from collections import deque
from collections.abc import Callable
from typing import Any, TypeVar

import anyio

from bftkit.core.checkpoint import CheckpointCertificate
from bftkit.core.merkle import MerkleRoot
from bftkit.node.inline_work import BlockingWorker
from bftkit.node.state.keeper import StateKeeper
from bftkit.replica.inputs import ChunksLost
from bftkit.replica.messages import SnapshotChunk
from bftkit.replica.outputs import SendSnapshotChunk, StoreChunk
from bftkit.storage.snapshots.store import SnapshotStore

T = TypeVar("T")

MOST_WAITING = 32
"""Most chunks that wait for the disk. Further ones are dropped, to bound the memory, and requested again."""


def served_chunk(
    state: StateKeeper, held: tuple[CheckpointCertificate, MerkleRoot] | None, output: SendSnapshotChunk
) -> SnapshotChunk | None:
    """Return a requested chunk; None if the snapshot was deleted or the chunk is damaged."""
    if held is None:
        return None
    certificate, head = held
    chunk = state.serve(certificate.checkpoint.height, output.number)
    return None if chunk is None else SnapshotChunk(output.position, head, output.number, *chunk)


def keep_chunk(snapshots: SnapshotStore, output: StoreChunk, now: int) -> ChunksLost | None:
    """Store a downloaded chunk; if that fails, return an event for the replica."""
    is_kept = snapshots.receive(output.height, output.head, output.number, output.data)
    return None if is_kept else ChunksLost(now, output.head)


class ChunkWorker:
    """Does blocking jobs one after the other in a thread, so that a slow disk does not delay votes."""

    def __init__(self) -> None:
        self._jobs: deque[tuple[Callable[[], Any], Callable[[Any], None]]] = deque()
        self._wake = anyio.Event()
        self._worker = BlockingWorker()
        self.is_full: bool = False
        """Whether further chunks should be dropped for now."""

    def put(self, work: Callable[[], T], then: Callable[[T], None]) -> None:
        """Queue a blocking function; `then` is called with its result on the event loop."""
        self._jobs.append((work, then))
        self.is_full = len(self._jobs) >= MOST_WAITING
        self._wake.set()

    async def run(self) -> None:
        """Do the queued jobs in order until cancelled; raises their errors."""
        while True:
            while self._jobs:
                work, then = self._jobs.popleft()
                self.is_full = len(self._jobs) >= MOST_WAITING
                then(await self._worker.do_in_thread(work))
            self._wake = anyio.Event()
            await self._wake.wait()
