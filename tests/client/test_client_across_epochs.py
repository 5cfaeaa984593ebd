"""Clients during changes of the engine: commands execute once, reads are answered, and quorums are sufficient."""

from __future__ import annotations

import anyio
import pytest

from bftkit import Client
from bftkit.admin.operator import Operator
from bftkit.client.reconfigure import SwapRequest
from tests.host.network.loopback_net import LoopbackNet, loopback_net
from tests.machines import add, get, result
from tests.portions import one_in

pytestmark = pytest.mark.anyio

WRITERS = 4
ANSWERS = 8
"""Number of results that each writer and reader must get in an epoch."""


class Ledger:
    """Writers and readers of one client, which check their results."""

    def __init__(self, client: Client) -> None:
        self.client = client
        self.written = [0] * WRITERS
        self.read = [0] * WRITERS
        self.over = False

    async def write(self, writer: int) -> None:
        while not self.over:
            receipt = await self.client.submit(add(b"writer%d" % writer, 1), timeout=30)
            self.written[writer] += 1
            assert int(result(receipt.result).value) == self.written[writer], "executed once, and answered once"

    async def look(self, writer: int) -> None:
        while not self.over:
            known = self.written[writer]
            answer = await self.client.query(get(b"writer%d" % writer), timeout=30)
            assert int(result(answer).value or b"0") >= known
            self.read[writer] += 1

    async def progress(self) -> None:
        """Wait until every writer and reader has got more results."""
        wanted = [count + ANSWERS for count in (*self.written, *self.read)]
        while any(count < least for count, least in zip((*self.written, *self.read), wanted, strict=True)):
            await anyio.sleep(0.005)


async def swap(net: LoopbackNet, engine: str) -> None:
    async with Operator.open(net.directory) as operator:
        assert (await operator.swap(SwapRequest(engine=engine, allow_downgrade=True))).live


@pytest.mark.parametrize("engines", one_in(2, [("raft", "pbft", "raft"), ("hotstuff", "raft", "pbft")]))
async def test_clients_continue_through_changes_of_the_fault_model(tmp_path, engines):
    async with loopback_net(tmp_path, engines[0]) as net, Client.open(net.directory) as client:
        ledger = Ledger(client)
        with anyio.fail_after(60):
            async with anyio.create_task_group() as tasks:
                for writer in range(WRITERS):
                    tasks.start_soon(ledger.write, writer)
                    tasks.start_soon(ledger.look, writer)
                await ledger.progress()
                for engine in engines[1:]:
                    await swap(net, engine)
                    await ledger.progress()
                ledger.over = True
            assert client._runtime._epochs.quorum.weak == (1 if engines[-1] == "raft" else 2)
            async with Client.open(net.directory) as second:
                for writer, written in enumerate(ledger.written):
                    assert int(result(await second.query(get(b"writer%d" % writer))).value) == written
                assert second._runtime._epochs.quorum == client._runtime._epochs.quorum


async def test_a_single_reply_suffices_only_in_a_crash_tolerant_epoch(tmp_path):
    async with loopback_net(tmp_path, "raft") as net, Client.open(net.directory) as client:
        epochs = client._runtime._epochs
        for engine, is_one_enough in (("", True), ("hotstuff", False), ("raft", True)):
            if engine:
                await swap(net, engine)
            with anyio.fail_after(60):
                while (epochs.quorum.weak == 1) != is_one_enough:
                    await anyio.sleep(0.01)
            await client.read(get(b"k"), timeout=60)
