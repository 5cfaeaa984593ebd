"""Run a node with three signature workers, and show how many messages the router sends to each shard.

    python workers.py

For a node that starts from files, set `workers = 3` in the `[runtime]` section of its bftkit.toml instead.
"""

import anyio
from msgspec.structs import replace
from prometheus_client import REGISTRY

from bftkit import Cluster, NodeComponents, SigningKey
from bftkit.batteries.counter import Counter


def with_workers(parts: NodeComponents) -> NodeComponents:
    return replace(parts, workers=3) if parts.settings.name == "n0" else parts


async def run_client(cluster: Cluster) -> None:
    client = cluster.signed_by(SigningKey.generate()).within(60)
    for _ in range(20):
        await client.call(Counter.add, 1)


async def main() -> None:
    async with Cluster.in_memory(4, Counter, engine="pbft", adapt=with_workers) as cluster:
        cluster.nodes[0].export_metrics()
        async with anyio.create_task_group() as tasks:
            for _ in range(50):  # a node uses its workers only when it has a backlog
                tasks.start_soon(run_client, cluster)
        for metric in REGISTRY.collect():
            if metric.name == "bftkit_shard_messages":
                for sample in metric.samples:
                    print(f"shard {sample.labels['shard']}: {sample.value:.0f} messages")


anyio.run(main)
