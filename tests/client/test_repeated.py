"""A repeated command is rejected only if its original never ran, because the caller then submits a new command."""

import anyio
import msgspec
import pytest

from bftkit.app.execution.requests import Reason, RefusalCode, Reply
from bftkit.batteries.counter import Counter
from bftkit.client.config import ClientSettings
from bftkit.client.repeated import EarlierSession, RepeatedCommand, require_session_in_backup
from bftkit.client.runtime import ClientRuntime
from bftkit.client.session import NoAnswer, RunExecuted
from bftkit.core.checkpoint import EMPTY_CHECKPOINT, GENERATION_SPAN
from bftkit.core.ids import canonical
from bftkit.core.quorum import FaultModel, Quorum
from bftkit.errors import ClientError, OutcomeUnknown, Rejected
from tests.client.client_world import make_genesis, opened
from tests.client.test_runtime import Recorder
from tests.replication.replica.parts import CLIENT, DOMAIN

START = msgspec.structs.replace(EMPTY_CHECKPOINT, height=GENERATION_SPAN + 10)
RESTORED = msgspec.structs.replace(make_genesis(), start=START)


def test_only_a_session_that_the_restore_lost_is_rejected():
    for first, opened_at, expected in (
        (RESTORED, 11, Rejected),
        (RESTORED, START.height + 1, OutcomeUnknown),
        (RESTORED, 0, OutcomeUnknown),
        (make_genesis(), 11, OutcomeUnknown),
    ):
        with pytest.raises(ClientError) as raised:
            require_session_in_backup(first, ((opened_at, 0), 1))
        assert raised.type is expected


def test_no_refusal_proves_that_the_original_never_ran():
    for code in (code for code in RefusalCode if not Reason(code, "no").is_temporary):
        world = opened(fault_model=FaultModel.CRASH)
        world.session = earlier = EarlierSession(world.key, world.domain, b"", world.quorum)
        run = earlier.repeat(((1, 0), 1), b"again")
        world.busy = dict.fromkeys(world.busy, (Reason(code, "no"), 0))
        world.connect()
        world.settle()
        assert run.outcome == NoAnswer("no")


def test_a_repeated_command_gets_its_result_from_a_larger_envelope():
    world = opened()
    ((original, _, _),) = world.session.submit([b"a", b"b", b"c"])
    world.flush()
    world.settle()
    world.session = earlier = EarlierSession(world.key, world.domain, b"", world.quorum)
    run = earlier.repeat(original.command_id(1), b"b")
    world.connect()
    world.settle()
    assert run.outcome == RunExecuted(original.outcome.height, original.outcome.results[1:2])


@pytest.mark.anyio
async def test_a_schema_mismatch_says_nothing_about_the_original():
    class Upgraded:
        async def _require_schema(self, procedure, call, timeout):
            raise Rejected("the command is retired")

    with pytest.raises(OutcomeUnknown, match="retired"):
        await RepeatedCommand(((1, 0), 1), None, Upgraded()).call(Counter.add, 1)


@pytest.mark.anyio
async def test_a_second_repetition_waits_for_the_first():
    quorum, results = Quorum.of(FaultModel.BYZANTINE, 4), []
    client = ClientRuntime(CLIENT, DOMAIN, quorum, Recorder(), ClientSettings(genesis=RESTORED))
    client.on_up(0)

    async def repeat():
        results.append((await client.commands.repeat(((1, 0), 1), b"again", 60)).result)

    async with anyio.create_task_group() as tasks:
        for _ in range(2):
            tasks.start_soon(repeat)
        await anyio.wait_all_tasks_blocked()
        client._flush_submitted()
        for replica in (0, 1):
            client.on_replies(replica, [canonical(Reply((1, 0), 1, 1, 2, (b"done",)))])
    assert (results, client._memory.used) == ([b"done"] * 2, 0)
