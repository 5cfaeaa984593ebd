"""Compare the cost of a small typed command with the same command as raw bytes.

`uv run pytest benchmarks/test_typed.py`. The whole path of a command is measured: from the call in a program to its
result, on a group of four replicas in memory.
"""

import anyio
import pytest

from bftkit import Cluster, Replicated, Table, command

CALLS = 2_000


class Typed(Replicated):
    accounts: Table[str, int]

    @command
    def deposit(self, name: str, amount: int) -> int:
        self.accounts[name] = self.accounts.get(name, 0) + amount
        return self.accounts[name]


class Bytes:
    def __init__(self):
        self.accounts = {}

    def apply(self, data):
        name, amount = data.split(b" ")
        self.accounts[name] = self.accounts.get(name, 0) + int(amount)
        return b"%d" % self.accounts[name]

    def snapshot(self):
        return repr(self.accounts).encode()

    def restore(self, data):
        raise NotImplementedError


async def deposits(machine, call):
    async with Cluster.in_memory(4, machine, engine="raft") as cluster:
        node = cluster.nodes[0]
        await call(node)
        began = anyio.current_time()
        async with anyio.create_task_group() as tasks:
            for _ in range(CALLS):
                tasks.start_soon(call, node)
        return (anyio.current_time() - began) / CALLS


async def typed(node):
    return await node.call(Typed.deposit, "eve", 5)


async def plain(node):
    return int((await node.submit(b"eve 5")).result)


def test_a_typed_command_costs_little_more_than_bytes():
    pairs = [(anyio.run(deposits, Typed, typed), anyio.run(deposits, Bytes, plain)) for _ in range(9)]
    ratios = sorted(one / other for one, other in pairs)
    print("\ntyped / bytes:", ", ".join(f"{ratio:.2f}" for ratio in ratios))
    print("microseconds:", *(f"{1e6 * min(times):.0f}" for times in zip(*pairs, strict=True)))
    if ratios[len(ratios) // 2] > 1.3:
        pytest.fail("a typed command should cost at most 1.3 times as much")
