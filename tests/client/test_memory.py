"""A client stores a bounded number of bytes; beyond that it refuses new commands, and loses none of the others."""

import anyio
import pytest

from bftkit.client.memory import ITEM_BYTES
from bftkit.client.retry_policy import SessionPolicy
from bftkit.errors import OutcomeUnknown, Overloaded, Rejected
from tests.client.client_world import BAD
from tests.client.test_client import make

pytestmark = pytest.mark.anyio
COMMAND = b"x" * 1000
TEN = 10 * (len(COMMAND) + ITEM_BYTES)
SILENT = {0, 1, 2, 3}


async def time_out(client, count, command=COMMAND):
    """Submit commands whose callers give up at once; return their ids."""
    ids = []
    for _ in range(count):
        with pytest.raises(OutcomeUnknown) as caught:
            await client.submit(command, timeout=0)
        ids.append(caught.value.command_id)
    return ids


def used(client):
    return client._runtime.commands._memory.used


async def test_commands_that_timed_out_count_until_they_have_an_outcome_and_none_is_lost():
    client, _, world = make(max_pending_bytes=TEN, policy=SessionPolicy(retry_after_ms=50))
    async with client:
        world.silent = SILENT
        ids = await time_out(client, 10)
        with pytest.raises(Overloaded, match="bytes pending"):
            await client.submit(COMMAND)
        with pytest.raises(Overloaded):
            await client.submit_many([b"x"])
        with pytest.raises(Overloaded):
            await client.query(b"q")
        world.silent = set()
        results = [(await client.resubmit(command_id)).result for command_id in ids]
        assert sorted(results) == [b"%d" % number for number in range(10)]
        assert len(world.diaries[0].entries) == 10
        assert used(client) == 0
        with pytest.raises(OutcomeUnknown) as caught:
            await client.resubmit(ids[0])
        assert caught.value.is_final


async def test_a_list_of_commands_that_can_never_fit_is_rejected():
    client, _, world = make(max_pending_bytes=TEN)
    async with client:
        with pytest.raises(Rejected, match="submit fewer commands at once"):
            await client.submit_many([COMMAND] * 11)
        assert len(await client.submit_many([COMMAND] * 10)) == 10
        assert used(client) == 0
    assert len(world.diaries[0].entries) == 10


async def test_results_of_timed_out_commands_make_room_for_new_commands():
    client, _, world = make(max_pending_bytes=TEN, policy=SessionPolicy(retry_after_ms=50))
    async with client:
        world.silent = SILENT
        ids = await time_out(client, 10)
        world.silent = set()
        await client.resubmit(ids[9])  # All others have their outcome soon after it.
        while client._runtime._sessions.pending:
            await anyio.sleep(0.01)
        assert used(client) == 9 * (ITEM_BYTES + 1)
        assert len(await client.submit_many([COMMAND] * 9)) == 9
        # Nine commands left room for two of the nine results.
        assert used(client) == 2 * (ITEM_BYTES + 1)
        known = [command_id for command_id in ids if client._runtime.commands._memory.find(command_id)]
        assert len([await client.resubmit(command_id) for command_id in known]) == 2


async def test_a_refused_command_among_those_that_timed_out():
    """The envelope is split then, and each part keeps the id under which its caller knows it."""
    client, _, world = make(policy=SessionPolicy(retry_after_ms=50))
    ids = []

    async def submit(command):
        ids.extend(await time_out(client, 1, command))

    async with client:
        world.silent = SILENT
        async with anyio.create_task_group() as tasks:
            for command in (b"a", BAD):
                tasks.start_soon(submit, command)
        world.silent = set()
        outcomes = []
        for command_id in ids:
            try:
                outcomes.append((await client.resubmit(command_id)).result)
            except Rejected as refusal:
                outcomes.append(refusal.reason)
        assert set(outcomes) == {b"0", "a bad command"}


async def test_a_command_keeps_its_id_when_it_times_out_again():
    client, _, world = make(policy=SessionPolicy(retry_after_ms=50))
    async with client:
        world.silent = SILENT
        (first,) = await time_out(client, 1)
        with pytest.raises(OutcomeUnknown) as caught:
            await client.resubmit(first, timeout=0)
        assert caught.value.command_id == first
        world.silent = set()
        assert (await client.resubmit(first)).command_id == first
