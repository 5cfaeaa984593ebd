"""Embed a member in a program, follow its events, and stop it on SIGTERM or Ctrl-C.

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
    """Call the node like any client. A real program would do its own work here."""
    await node.ready()
    print("starts so far:", await node.call(Counter.add, 1), flush=True)


async def stop_on_signal(node: Node) -> None:
    with anyio.open_signal_receiver(signal.SIGTERM, signal.SIGINT) as signals:
        async for _ in signals:
            node.stop()


async def main(directory: str) -> None:
    node = Node.open(directory, Counter())
    events = node.events()  # subscribe before starting, so that no event is missed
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
