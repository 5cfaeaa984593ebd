"""Embed a node in a program, follow its blocks, and stop it on SIGTERM or Ctrl-C.

bftkit testnet new net --embedded --base-port 26650
for n in n0 n1 n2 n3; do python member.py net/$n & done
"""

import signal
import sys

import anyio

from bftkit import Node, read_config, read_private_key
from bftkit.apps.replicated.batteries import Counter


async def work(node: Node) -> None:
    """Call the class, and then follow the chain. A real program would do its own work here."""
    print("starts so far:", await node.within(600).call(Counter.add, 1), flush=True)
    async for block, _ in node.validator.blocks(node.validator.status().height + 1):
        print("block", block.height, "under", block.header.engine, flush=True)


async def main(home: str) -> None:
    config, key = read_config(f"{home}/node.toml"), read_private_key(f"{home}/node.key")
    with anyio.open_signal_receiver(signal.SIGTERM, signal.SIGINT) as signals:
        async with Node(config, key, Counter()) as node, anyio.create_task_group() as tasks:
            tasks.start_soon(work, node)
            await anext(signals)
            tasks.cancel_scope.cancel()
    print("stopped")


anyio.run(main, sys.argv[1])
