"""Typed calls through a cluster: results, refusals, failures, and the types that checkers see."""

from typing import assert_type

import pytest

from bftkit import Caller, Cluster, CommandFailed, NotReady, OutcomeUnknown, Rejected
from bftkit.apps.replicated import ErrorCode
from bftkit.apps.replicated.batteries import Dict, Queue
from tests.apps.replicated.model.bank import Bank, Odd

pytestmark = pytest.mark.anyio


async def test_calls_return_typed_results_and_raise_what_the_method_raises():
    async with Cluster.in_memory(4, Bank) as cluster:
        node = cluster.nodes[0]
        assert_type(await node.call(Bank.deposit, "eve", 5), int)
        assert await node.call(Bank.deposit, "eve", amount=2) == 7
        assert await cluster.nodes[1].call(Bank.balance, "eve") == 7
        with pytest.raises(Rejected, match="the amount must be positive"):
            await node.call(Bank.deposit, "eve", -5)
        for garbage in (b"five", b"\x90"):
            with pytest.raises(Rejected, match="Bank has no such command"):
                await node.submit(garbage)
        with pytest.raises(TypeError, match="Expected `int`"):
            await node.call(Bank.deposit, "eve", "5")  # type: ignore[arg-type]  # the mistake that is tested
        assert await node.within(60).call(Bank.balance, "eve") == 7


async def test_calls_keep_the_types_of_their_results():
    async with Cluster.in_memory(1, Dict, engine="raft") as cluster:
        assert assert_type(await cluster.call(Dict.swap, "sky", None, "blue"), str | None) is None
        assert assert_type(await cluster.call(Dict.get, "sky"), str | None) == "blue"


async def test_exceptions_reach_the_caller_and_the_group_goes_on():
    async with Cluster.in_memory(4, Odd, accounts=["a", "b", "c", "d"]) as cluster:
        node = cluster.nodes[0]
        for kind, name in (("eve", "KeyError"), ("bob", "OSError"), ("ann", "AssertionError"), ("x", "ValueError")):
            with pytest.raises(CommandFailed) as failure:
                await node.call(Odd.fail, kind)
            assert failure.value.kind == name
        with pytest.raises(CommandFailed) as failure:
            await node.call(Odd.recurse, "eve")
        assert failure.value.kind == "RecursionError"
        key = await node.call(Odd.key)
        assert isinstance(key, Caller)
        assert await node.call(Odd.key) == key
        assert await cluster.nodes[1].call(Odd.key) != key


async def test_a_call_waits_as_long_as_within_says():
    async with Cluster.in_memory(4, Bank) as cluster:
        node = cluster.nodes[0]
        await node.call(Bank.deposit, "eve", 5)
        for index in (1, 2, 3):
            await cluster.stop_node(index)
        with pytest.raises((OutcomeUnknown, NotReady)):
            await node.within(0.05).call(Bank.deposit, "eve", 5)


async def test_a_method_that_no_node_may_call_is_refused_by_name_without_a_block():
    async with Cluster.in_memory(1, Queue, engine="raft") as cluster:
        node = cluster.nodes[0]
        await cluster.stop_node(0)
        for call, code, words in (
            (node.call(Queue.expire_job_waiter, "mail", "eve"), ErrorCode.NO_SUCH_COMMAND, "waiter: it is internal"),
            (node.call(Bank.deposit, "eve", 5), ErrorCode.NO_SUCH_COMMAND, "Bank.deposit: Queue has no such command"),
            (anext(node.watch(Bank.balance, "eve")), ErrorCode.NO_SUCH_QUERY, "Bank.balance: Queue has no such query"),
        ):
            with pytest.raises(Rejected, match=words) as refusal:
                await call
            assert refusal.value.code == code
