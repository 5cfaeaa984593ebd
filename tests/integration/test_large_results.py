"""Large results, answers and rows on every engine, over TLS and in the node's own program, and raised limits."""

from collections.abc import AsyncIterator
from contextlib import AsyncExitStack, asynccontextmanager
from pathlib import Path
from typing import Any

import anyio
import msgspec
import pytest

from bftkit import Client, Node, Rejected, Replicated, Table, command, query
from bftkit.admin.operator import Operator
from bftkit.admin.testnet import NewCluster, write_testnet
from bftkit.app.typed.procedures import procedures_of
from bftkit.host.config.genesis_schema import LimitsSection

pytestmark = [pytest.mark.network, pytest.mark.timeout(280), pytest.mark.anyio]

MIB = 1 << 20
LIMITS = LimitsSection(
    max_row_bytes=MIB + 100_000, max_result_bytes=2 * MIB, max_answer_bytes=2 * MIB, checkpoint_interval=8
)
ENGINES = pytest.mark.parametrize("engine", ["raft", "pbft", "hotstuff"])


@pytest.fixture
def anyio_backend() -> str:
    return "asyncio"


class Blobs(Replicated):
    rows: Table[str, bytes]
    taken: int = 0

    @command
    def take(self, size: int) -> tuple[int, bytes]:
        self.taken += 1
        return self.taken, bytes(size)

    @command
    def fill(self, key: str, size: int, more: bytes = b"") -> None:
        self.rows[key] = bytes(size) + more

    @query
    def count(self) -> int:
        return self.taken

    @query
    def zeros(self, size: int) -> bytes:
        return bytes(size)


@asynccontextmanager
async def running(directory: Path) -> AsyncIterator[Node]:
    async with AsyncExitStack() as stack:
        nodes = [await stack.enter_async_context(Node.open(directory / f"n{each}", Blobs())) for each in range(4)]
        await nodes[0].ready()
        yield nodes[0]


def encoded(method: Any, *arguments: Any) -> bytes:
    return next(each for each in procedures_of(Blobs) if each.name == method.__name__).encode(arguments, {})


@ENGINES
@pytest.mark.quick("raft")
async def test_results_arrive_whatever_was_sent_with_them(tmp_path: Path, engine: str) -> None:
    write_testnet(tmp_path, NewCluster(engine=engine, base_port=0, limits=LIMITS))
    async with running(tmp_path) as node, Client.open(tmp_path, open_timeout_s=60) as client:
        for start, caller in ((0, client), (300, node)):
            sizes = [3 * MIB // 2] * 7 + [0] * 293
            receipts = await caller.submit_many([encoded(Blobs.take, size) for size in sizes], timeout=100)
            results = [msgspec.msgpack.decode(receipt.result) for receipt in receipts]
            assert [(number, len(data)) for number, data in results] == list(enumerate(sizes, start + 1))
            assert [receipt.command_id[1] for receipt in receipts] == list(range(1, 301))
            assert receipts[0].height < receipts[6].height, "the budget has stopped the envelope"
        await client.within(60).call(Blobs.fill, "large", MIB + 99_000)
        proof = await client.prove(Blobs.rows, "large", timeout=60)
        assert proof.verify(tmp_path) == bytes(MIB + 99_000)


@pytest.mark.slow
@ENGINES
async def test_limits_are_named_and_raised_and_hold_after_a_restart(tmp_path: Path, engine: str) -> None:
    write_testnet(tmp_path, NewCluster(engine=engine, base_port=0, limits=LIMITS))
    calls: dict[str, tuple[Any, ...]] = {
        "5,000,007 bytes, and the limit is 2,097,152: .* max_result_bytes": (Blobs.take, 5_000_000),
        "9,000,005 bytes, and the limit is 2,097,152: .* max_answer_bytes": (Blobs.zeros, 9_000_000),
        "1,500,005 bytes, and the limit is 1,148,576: .* max_row_bytes": (Blobs.fill, "k", 1_500_000),
        "5,008 bytes, and the limit is 4,096: .* max_key_bytes": (Blobs.fill, "k" * 5_000, 1),
        "600,014 bytes, and the limit is 65,536: .* max_command_bytes": (Blobs.fill, "k", 1, bytes(600_000)),
    }
    raised = {"max_result_bytes": 5 * MIB, "max_answer_bytes": 9 * MIB, "max_row_bytes": 2 * MIB}
    raised |= {"max_key_bytes": 8_192, "max_command_bytes": 700_000, "max_batch_bytes": MIB}
    async with running(tmp_path) as node, Client.open(tmp_path, open_timeout_s=60) as client:
        for caller in (client, node):
            for error, call in calls.items():
                with pytest.raises(Rejected, match=error):
                    await caller.within(60).call(*call)
        with pytest.raises(Rejected, match="max_answer_bytes"):
            await node.query(encoded(Blobs.zeros, 3 * MIB), stale_ok=True)
        assert await client.within(60).call(Blobs.count) == 0, "a command whose result is too large changes nothing"
        async with Operator.open(tmp_path, timeout=60) as operator:
            with pytest.raises(Rejected, match="cannot be lowered"):
                await operator.raise_limits({"max_key_bytes": 100})
            assert (await operator.raise_limits(raised, timeout=60)).live
        for caller in (client, node):
            for call in calls.values():
                await caller.within(60).call(*call)
    async with running(tmp_path) as node, Client.open(tmp_path, open_timeout_s=60) as client:
        # The log is executed again with the limits of each height: the first two of these commands still fail.
        assert (await client.within(60).call(Blobs.take, 5_000_000))[0] == 3
        await client.within(60).call(Blobs.fill, "k", 1, bytes(600_000))


async def test_a_client_that_asks_for_many_large_answers_at_once_gets_them_all(tmp_path: Path) -> None:
    write_testnet(tmp_path, NewCluster(engine="raft", base_port=0))
    sizes = []

    async def ask() -> None:
        sizes.append(len(await client.within(200).call(Blobs.zeros, 16 * MIB - 5)))

    async with running(tmp_path), Client.open(tmp_path, open_timeout_s=60) as client:
        async with anyio.create_task_group() as tasks:
            for _ in range(6):
                tasks.start_soon(ask)
        assert sizes == [16 * MIB - 5] * 6
