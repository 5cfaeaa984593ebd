"""Node software: one member inside this program, which follows its events and stops it on SIGTERM or Ctrl-C.

    bftkit testnet new net --replicas 1 --engine raft --application bftkit.batteries.counter:Counter
    python member.py net/n0

In a larger cluster, start one such process for each member.
"""

import signal
import sys

import anyio

from bftkit import Committed, EngineChanged, Frozen, LeaderChanged, Node, PeerDown, Stopped
from bftkit.batteries.counter import Counter


async def work(node: Node) -> None:
    """Stand in for the program's own work, which calls the node like any client."""
    await node.ready()
    print("starts so far:", await node.call(Counter.add, 1), flush=True)


async def stop_on_signal(node: Node) -> None:
    with anyio.open_signal_receiver(signal.SIGTERM, signal.SIGINT) as signals:
        async for _ in signals:
            node.stop()


async def main(folder: str) -> None:
    node = Node.open(folder, Counter())
    events = node.events()  # before the start, so that it has all events
    async with node, anyio.create_task_group() as tasks:
        tasks.start_soon(stop_on_signal, node)
        tasks.start_soon(work, node)
        async for event in events:
            match event:
                case Committed(height=height):
                    print("height", height, flush=True)
                case LeaderChanged() | EngineChanged() | PeerDown() | Frozen() | Stopped():
                    print(event, flush=True)
        tasks.cancel_scope.cancel()


anyio.run(main, sys.argv[1])
