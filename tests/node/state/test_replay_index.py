"""Clients determine the size of the replay index, so rebuilding it must not block the event loop."""

import time
from threading import get_ident

import pytest

from bftkit import encode_call
from bftkit.app.execution.blocks import current_block
from bftkit.app.typed import replay
from bftkit.core.ids import canonical
from tests.node.state.clusters import PATIENCE_S, Bank, OnDisk, snapshot_position, until

pytestmark = pytest.mark.anyio


@pytest.fixture(scope="module")
def anyio_backend():
    return "asyncio"


@pytest.mark.parametrize("is_fetched", [False, True])
async def test_the_index_is_rebuilt_in_a_thread_before_the_next_block(tmp_path, monkeypatch, is_fetched):
    disks, loop_thread, may_block = OnDisk(tmp_path, 3, "raft"), get_ident(), list[bool]()
    call = canonical(replay.KeyedCall(b"key", int(1_000 * time.time()), encode_call(Bank.deposit, 0)))

    class ObservedIndex(replay._RunIndex):
        def __init__(self) -> None:
            super().__init__()
            may_block.append(get_ident() == loop_thread or current_block.get() is not None)

    async with disks.cluster as cluster:
        await disks.open(1)
        await cluster.within(PATIENCE_S).submit(call)
        disks.deposits = 1
        await disks.deposit(20)
        await disks.settle()
        await until(lambda: snapshot_position(disks["n2"]))
        await cluster.stop("n2")
        if is_fetched:
            disks.database("n2").unlink()
        monkeypatch.setattr(replay, "_RunIndex", ObservedIndex)
        await cluster.start("n2")
        await cluster.within(PATIENCE_S).submit(call)
        await disks.check("n2")
    assert set(may_block) == {False}
