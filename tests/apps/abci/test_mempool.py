"""What an application sees on its mempool connection. The expected calls are those of CometBFT 0.38.17."""

from functools import partial

import anyio
import pytest

from bftkit.apps.abci import application
from bftkit.chain import Mempool
from tests.apps.abci.parts import members, until

pytestmark = [pytest.mark.anyio, pytest.mark.network]


def fail_all(_, fields):
    return fields | {"tx_results": [{"code": 1}] * len(fields["tx_results"])}


async def test_only_a_transaction_that_has_succeeded_is_a_duplicate(tmp_path):
    async with members(tmp_path) as [node]:
        await node.start()
        for _ in range(2):
            assert (await node.rpc("broadcast_tx_sync", tx=b"bad"))["code"] == 1
        node.application.edits["finalize_block"] = fail_all
        assert await node.commit(b"a=1") < await node.commit(b"a=1")
        del node.application.edits["finalize_block"]
        await node.commit(b"a=1")
        assert "already exists in cache" in str(await node.reply("broadcast_tx_sync", tx=b"a=1"))
        assert [each.tx for each in node.application.calls("check_tx") if not each.type] == [b"bad"] * 2 + [b"a=1"] * 3


async def test_a_failed_transaction_is_gossiped_again(tmp_path):
    async with members(tmp_path, 2) as nodes:
        for node in nodes:
            node.application.edits |= {"finalize_block": fail_all, "prepare_proposal": lambda *_: {}}
            await node.start()
        del nodes[1].application.edits["prepare_proposal"]  # only the other node proposes it
        heights = []
        for _ in range(2):
            heights.append(await nodes[0].commit(b"a=1"))
        assert heights[0] < heights[1]


async def test_a_full_pool_refuses_a_transaction_before_check_tx(tmp_path, monkeypatch):
    monkeypatch.setattr(application, "Mempool", partial(Mempool, max_bytes=1 << 16))
    sent = [b"%d=" % number + bytes(7_000) for number in range(6)]
    async with members(tmp_path, 2) as (node, _):  # no block is decided
        await node.start()
        for transaction in sent[:5]:
            await node.rpc("broadcast_tx_async", tx=transaction)
        assert "mempool is full" in (await node.reply("broadcast_tx_sync", tx=sent[5]))["error"]["data"]
        assert [each.tx for each in node.application.calls("check_tx")] == sent[:4]


async def test_a_recheck_comes_first_and_keeps_the_first_gas(tmp_path):
    async with members(tmp_path) as [node]:
        node.edit_genesis(consensus_params={"block": {"max_bytes": "99999", "max_gas": "10"}})
        queued = anyio.Event()

        async def check(request, _):
            await queued.wait()
            return {"gas_wanted": 0 if request.type else 10}

        node.application.edits["check_tx"] = check
        await node.start()
        pool, sent = node.validator._mempool, [b"a=1", b"b=1", b"c=1"]
        for transaction in sent:
            await pool.submit(transaction)
        queued.set()
        await until(lambda: len(node.application.state["values"]) == 3)
        assert [each.txs for each in node.application.calls("finalize_block") if each.txs] == [[each] for each in sent]
        assert [each.tx for each in node.application.calls("check_tx") if each.type][:3] == [b"b=1", b"c=1", b"c=1"]


async def test_a_transaction_above_a_lowered_gas_limit_does_not_block_the_others(tmp_path):
    async with members(tmp_path) as [node]:
        lowered = {"consensus_param_updates": {"block": {"max_bytes": 99_999, "max_gas": 5}}}
        node.application.edits = {
            "check_tx": lambda request, _: {"gas_wanted": 10 if request.tx == b"a=1" and not request.type else 0},
            "prepare_proposal": lambda request, own: own if request.height > 1 else {},
            "finalize_block": lambda _, own: own | lowered,
        }
        await node.start()
        assert "it wants 10 gas" in str(await node.reply("broadcast_tx_commit", tx=b"a=1"))
        await node.commit(b"b=1")


async def test_the_rpcs_check_tx_bypasses_the_pool(tmp_path):
    async with members(tmp_path) as [node]:
        await node.start()
        assert [(await node.rpc("check_tx", tx=each))["code"] for each in (b"a=1", b"a=1", b"bad")] == [0, 0, 1]
        assert [each.type for each in node.application.calls("check_tx")] == [0] * 3
        await node.commit(b"b=1")
        assert [each.txs for each in node.application.calls("finalize_block") if each.txs] == [[b"b=1"]]


async def test_the_rpcs_check_tx_waits_for_the_commit_of_a_block(tmp_path):
    async with members(tmp_path) as [node], anyio.create_task_group() as tasks:
        await node.start()
        plugin, released = node.calls.finalize.__self__, anyio.Event()

        async def finalize(_, fields):
            await released.wait()
            return fields

        node.application.edits["finalize_block"] = finalize
        await node.rpc("broadcast_tx_sync", tx=b"a=1")
        await until(lambda: node.application.calls("finalize_block"))
        tasks.start_soon(partial(node.rpc, "check_tx", tx=b"b=1"))
        await until(lambda: plugin._executing.statistics().tasks_waiting or node.application.calls("check_tx")[1:])
        released.set()
        await until(lambda: node.application.calls("check_tx")[1:])
        seen = [each.WhichOneof("value") for each in node.application.requests]
        assert [each for each in seen if each in ("check_tx", "commit")][:3] == ["check_tx", "commit", "check_tx"]
