"""The error of an interrupted `submit_many` says which commands were executed."""

import anyio
import pytest

from bftkit import Cluster, encode_call
from bftkit.batteries.counter import Counter
from bftkit.client.replies import blame_slow_code
from bftkit.core.epoch import Limits
from bftkit.errors import Activity, ActivityCode, ClientError, NotReady, OutcomeUnknown

COMMANDS = 2_000


@pytest.mark.anyio
@pytest.mark.parametrize("stop_after", [1, 5])
async def test_a_stopping_node_accounts_for_each_command(stop_after):
    async with Cluster.in_memory(1, Counter, engine="raft", limits=Limits(session_window=2)) as cluster:

        async def stop():
            while await cluster.within(60).call(Counter.value) < stop_after:
                await anyio.lowlevel.checkpoint()
            await cluster.stop("n0")

        async with anyio.create_task_group() as tasks:
            tasks.start_soon(stop)
            with pytest.raises(ClientError) as raised:
                await cluster.nodes[0].submit_many([encode_call(Counter.add, 1)] * COMMANDS, timeout=60)
        await (await cluster.start("n0")).ready()
        failures = raised.value.failures.values()
        unreported = await cluster.within(60).call(Counter.value) - (COMMANDS - len(failures))
        assert 0 <= unreported <= sum(isinstance(each, OutcomeUnknown) for each in failures)


def test_an_explanation_keeps_the_failures():
    for error in (NotReady("stopping"), OutcomeUnknown(((1, 0), 4))):
        error.failures = {3: error}
        with pytest.raises(type(error), match="slow") as raised:
            blame_slow_code(error, Activity(ActivityCode.SLOW_APPLICATION, "slow"))
        assert raised.value.failures == {3: error}


@pytest.mark.anyio
@pytest.mark.parametrize("through", ["cluster", "node"])
async def test_resubmit_after_a_stop_does_not_deny_the_command(through):
    async with Cluster.in_memory(1, Counter, engine="raft") as cluster:
        caller = cluster if through == "cluster" else cluster.nodes[0]
        receipt = await caller.submit(encode_call(Counter.add, 1), timeout=60)
        await cluster.stop("n0")
        with pytest.raises(OutcomeUnknown) as raised:
            await caller.resubmit(receipt.command_id)
        assert raised.value.is_final


@pytest.mark.anyio
async def test_resubmit_does_not_need_a_session():
    async with Cluster.in_memory(2, Counter, engine="raft") as cluster:
        await cluster.stop("n1")
        with pytest.raises(OutcomeUnknown):
            await cluster.resubmit(((1, 0), 1), timeout=0.01)
