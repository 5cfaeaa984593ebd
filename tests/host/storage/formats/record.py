"""Write the data directory of a node as this version of bftkit leaves it, so that later versions must read it.

``python -m tests.host.storage.formats.record tests/host/storage/formats/N`` when a release first has format N; the
directories of older ones stay, and are never written again. Where one cannot be read any more, neither can the data of
running groups: the digest of their genesis, for one, is in every file. Format 3 was never published: its directory must
be refused.
"""

from __future__ import annotations

import sys
from pathlib import Path

import anyio
import msgspec

from bftkit import Replicated, command, encode_call, query
from bftkit.admin import swap_engine
from bftkit.core.epoch import Limits
from bftkit.core.ids import canonical
from bftkit.host.storage.files import FileStorage
from bftkit.node.cluster import Cluster
from bftkit.node.components import NodeComponents
from bftkit.replication.replica.settings import ReplicaTuning

MEMBER = "n1"
GENESIS_FILE = "genesis.msgpack"
EXPECTED_FILE = "expected.json"
DATA_DIR = "data"


class RecordedSum(Replicated):
    """The application of the recorded data, whose schema must not change."""

    total: int = 0

    @command
    def add(self) -> None:
        self.total += 1

    @query
    def get(self) -> int:
        return self.total


class Expected(msgspec.Struct, frozen=True):
    """Where the node stood when it stopped."""

    epoch: int
    engine: str
    height: int
    total: int
    """What its counter had come to."""
    state_root: str
    sessions_root: str


async def record(directory: Path) -> None:
    """Let a group count, change its engine and count on; keep what one member has on its disk."""

    def on_disk(parts: NodeComponents) -> NodeComponents:
        own = parts.settings.name == MEMBER
        return msgspec.structs.replace(parts, storage=FileStorage(directory / DATA_DIR)) if own else parts

    cluster = Cluster.in_memory(4, RecordedSum, limits=Limits(checkpoint_interval=4), adapt=on_disk)
    cluster.tuning = ReplicaTuning(snapshot_positions=8)
    async with cluster:
        node = next(node for node in cluster.nodes if node.name == MEMBER)
        for _ in range(12):
            await node.submit(encode_call(RecordedSum.add))
        await swap_engine(node, "hotstuff")
        for _ in range(10):
            await node.submit(encode_call(RecordedSum.add))
        # Until the snapshot behind the change is there, and the others have said so.
        while (
            node.runtime.replica.serving.snapshot is None
            or node.runtime.replica.serving.snapshot[0].position <= node.runtime.settings.start
        ):
            await node.submit(encode_call(RecordedSum.add))
        status = await node.status()
        total = msgspec.msgpack.decode(await node.query(encode_call(RecordedSum.get), stale_ok=True))
        (directory / GENESIS_FILE).write_bytes(canonical(cluster.genesis))
    found = Expected(status.epoch, status.engine, status.applied, total, status.state_root, status.sessions_root)
    (directory / EXPECTED_FILE).write_bytes(msgspec.json.format(msgspec.json.encode(found)) + b"\n")


if __name__ == "__main__":
    anyio.run(record, Path(sys.argv[1]))
