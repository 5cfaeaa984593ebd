"""Sync one state from another in this process, with the steps that a node takes."""

from bftkit.core.checkpoint import Checkpoint
from bftkit.protocol.state.database import MemoryDatabase
from bftkit.protocol.state.fetch import Salvage, StateFetch
from bftkit.protocol.state.rows import Rows
from bftkit.protocol.state.staging import StagedNodes
from bftkit.protocol.state.subtrees import open_chunk, open_top, serve_chunk
from bftkit.protocol.state.versions import StateVersions

CHUNK_BYTES = 1 << 18


class Sync:
    """One attempt to fetch the present state of `source`. A later attempt continues with the same `scratch`."""

    def __init__(
        self, source: Rows, scratch: MemoryDatabase, position: int = 1, salvage: Salvage | None = None
    ) -> None:
        self._source, self._trees = source, source.flush()
        self.checkpoint = Checkpoint(position, position, bytes(32), *self._trees.roots)
        trees = open_top(self._serve([]), self.checkpoint, self._trees.head(CHUNK_BYTES))
        self.fetch = StateFetch(trees, position, StagedNodes(scratch, None if scratch.blobs else b"salt"), salvage)
        self.fetched: list[bytes] = []

    def _serve(self, offsets: list[int]) -> bytes:
        return serve_chunk(self._source.nodes, self._trees, offsets, CHUNK_BYTES) or b""

    def run(self, versions: StateVersions | None, most_nodes: int = 10**9) -> bool:
        """Fetch up to so many nodes, and return whether the state is complete."""
        while not self.fetch.is_complete and len(self.fetched) < most_nodes:
            missing = self.fetch.search(versions, min(16, most_nodes - len(self.fetched)))
            while missing:
                nodes = open_chunk(self._serve([each.offset for each in missing]), missing, CHUNK_BYTES)
                self.fetch.add(list(zip(missing, nodes, strict=False)))
                self.fetched += nodes
                del missing[: len(nodes)]
        return self.fetch.is_complete

    def install(self, rows: Rows, versions: StateVersions) -> StateVersions:
        """Fetch the remaining nodes, and let `rows` continue from the fetched state."""
        self.run(versions)
        self.fetch.graft(versions, self.checkpoint.height)
        return StateVersions.open(rows, rows.nodes.database, self.checkpoint)
