"""`engine swap` edits node.toml, and reports the power that has asked."""

from contextlib import AsyncExitStack
from functools import partial

import anyio
import pytest

from bftkit.ops import swapping
from tests.ops.commands import bftkit
from tests.ops.networks import FACTORY, new_testnet
from tests.ops.ticker import open_node


@pytest.mark.parametrize("words", [["paxos"], ["pbft", "--option", "speed=9"], ["pbft", "--option", "a=1979-05-27"]])
def test_an_unusable_engine_changes_no_file(tmp_path, words):
    [home] = new_testnet(tmp_path / "net", *FACTORY, validators=1)
    before = home.config_file.read_bytes()
    bftkit("engine", "swap", words[0], home.path, *words[1:], code=2)
    assert home.config_file.read_bytes() == before


def test_a_stopped_node_is_edited(tmp_path):
    [home] = new_testnet(tmp_path / "net", *FACTORY, validators=1)
    assert bftkit("engine", "swap", "pbft", home.path, "--option", "retransmit_ms=300")["not_answering"] == ["n0"]
    assert home.config().engine_options == {"retransmit_ms": 300}
    bftkit("engine", "swap", "raft", home.path, "--wait", "--timeout", "0.01", code=3)
    assert (home.config().engine, "engine_options" in home.settings()) == ("raft", False)


@pytest.mark.anyio
@pytest.mark.parametrize("anyio_backend", ["asyncio"])
async def test_the_chain_swaps_when_enough_power_asks_also_back_after_a_scheduled_swap(
    tmp_path, monkeypatch, anyio_backend
):
    async def swap(*words, code=0):
        return await anyio.to_thread.run_sync(partial(bftkit, "engine", "swap", *words, code=code))

    monkeypatch.setattr(swapping, "NOTICE_TIMEOUT_S", 120)
    monkeypatch.setattr(swapping, "fetch_status", partial(swapping.fetch_status, timeout=120))
    homes = new_testnet(tmp_path / "net", *FACTORY, "--swap", "2=hotstuff", "--power", "n0=2", validators=2)
    async with AsyncExitStack() as stack:
        for home in homes:
            home.edit(engine="pbft")  # this line asks for nothing after the scheduled swap
        for validator in [await stack.enter_async_context(open_node(home)) for home in homes]:
            await validator.wait_for_height(2)
        progress = await swap("pbft", homes[0].path)
        assert [progress[name] for name in ("is_done", "asking_power", "needed_power")] == [False, 2, 3]
        assert progress["not_asking"] == [homes[1].public_key().hex()]
        await swap("pbft", homes[0].path, "--wait", "--timeout", "0.01", code=1)
        assert (await swap("pbft", tmp_path / "net", "--option", "retransmit_ms=250", "--wait"))["is_done"]
