"""Each call is executed at most once and gets its own result, whatever became of a node's earlier transactions."""

from contextlib import asynccontextmanager
from types import SimpleNamespace

import anyio
import pytest
from msgspec.structs import replace

from bftkit import NotReady, OutcomeUnknown, TransactionRejected
from bftkit.apps.replicated.node.sender import Sender
from bftkit.apps.replicated.node.transaction import MAX_COMMANDS, decode
from tests.apps.replicated.node.parts import KEYS, PATIENCE_S, Group, until

pytestmark = pytest.mark.anyio


class Script:
    """Stands in for the mempool and the chain, so that a test decides the fate of each transaction."""

    def __init__(self, tasks, number):
        self.tasks, self.number, self.sent, self.outcomes = tasks, number, [], {}
        self.sender = Sender(KEYS[0], Group().genesis, lambda: self.number)

    async def submit(self, data):
        self.sent.append(decode(data))
        self.has_left = anyio.Event()
        return self

    async def finalized(self):
        await self.has_left.wait()
        raise TransactionRejected("it has left the pool")

    async def order(self, *commands, timeout=PATIENCE_S):
        async def one(command):
            try:
                self.outcomes[command] = await self.sender.order(command, timeout)
            except (NotReady, OutcomeUnknown) as error:
                self.outcomes[command] = type(error)

        for command in commands:
            self.tasks.start_soon(one, command)
        await anyio.wait_all_tasks_blocked()

    async def execute(self, transaction):
        self.number = transaction.number
        self.sender.on_final(transaction, [command.upper() for command in transaction.commands])
        self.has_left.set()
        await anyio.wait_all_tasks_blocked()


@asynccontextmanager
async def scripted(number=0):
    async with anyio.create_task_group() as tasks:
        script = Script(tasks, number)
        tasks.start_soon(script.sender.run, script)
        yield script
        tasks.cancel_scope.cancel()


async def test_calls_that_arrive_during_a_flight_share_the_next_transaction():
    async with scripted(6) as script:
        for command in (b"a", b"b", b"c"):
            await script.order(command)
        await script.execute(script.sent[0])
        assert script.outcomes == {b"a": b"A"}
        await script.execute(script.sent[1])
        assert [(each.number, each.commands) for each in script.sent] == [(7, (b"a",)), (8, (b"b", b"c"))]
        assert script.outcomes == {b"a": b"A", b"b": b"B", b"c": b"C"}


async def test_a_transaction_of_an_earlier_run_is_not_taken_for_the_one_in_flight():
    async with scripted() as earlier:
        await earlier.order(b"a")
    async with scripted() as script:
        await script.order(b"a")
        await script.execute(earlier.sent[0])
        assert not script.outcomes
        await script.execute(script.sent[1])
        assert (script.sent[1].number, script.outcomes) == (2, {b"a": b"A"})


async def test_calls_are_signed_again_only_once_their_transaction_can_never_run():
    async with scripted(4) as script:
        await script.order(b"a")
        await script.order(b"b")
        script.sender.on_final(replace(script.sent[0], number=4, nonce=bytes(16)), [b""])
        script.has_left.set()
        await until(lambda: len(script.sent) == 2)
        assert script.sent[1] == script.sent[0], "a dropped transaction is submitted again as it was"
        await script.execute(replace(script.sent[0], number=9, nonce=bytes(16)))
        assert (script.sent[-1].number, script.sent[-1].commands) == (10, (b"a", b"b"))


async def test_a_timeout_says_whether_the_command_may_still_run():
    async with scripted() as script:
        await script.order(b"first")
        await script.order(b"never sent", timeout=0)
        await script.order(b"a")
        await script.execute(script.sent[0])
        assert script.sent[1].commands == (b"a",)
        assert script.outcomes[b"never sent"] is NotReady


async def test_a_cancelled_call_does_not_shift_the_results_and_is_not_signed_again():
    for is_superseded in (False, True):
        async with scripted() as script:
            await script.order(b"first")
            async with anyio.create_task_group() as impatient:
                impatient.start_soon(script.sender.order, b"a", PATIENCE_S)
                await anyio.wait_all_tasks_blocked()
                await script.order(b"b")
                await script.execute(script.sent[0])
                impatient.cancel_scope.cancel()
            if is_superseded:
                await script.execute(replace(script.sent[1], nonce=bytes(16)))
            await script.execute(last := script.sent[-1])
            assert (last.commands, script.outcomes[b"b"]) == ((b"b",) if is_superseded else (b"a", b"b"), b"B")


async def test_closing_ends_all_calls():
    async with scripted() as script:
        await script.order(b"sent")
        await script.order(b"waiting")
        script.sender.close()
        await script.order(b"late")
        assert script.outcomes == {b"sent": OutcomeUnknown, b"waiting": NotReady, b"late": NotReady}


@pytest.mark.parametrize(("count", "length", "fitting"), [(MAX_COMMANDS + 5, 4, MAX_COMMANDS), (9, 65_536, 7)])
async def test_a_transaction_is_bounded(count, length, fitting):
    async with scripted() as script:
        await script.order(b"first")
        await script.order(*(number.to_bytes(length) for number in range(count)))
        for index in range(2):
            await script.execute(script.sent[index])
        assert [len(each.commands) for each in script.sent] == [1, fitting, count - fitting]


@pytest.mark.parametrize("fault", [lambda data: 1 / 0, KEYS[1].sign])
async def test_calls_wait_while_the_key_cannot_sign(fault, caplog, monkeypatch):
    monkeypatch.setattr("bftkit.apps.replicated.node.sender.RETRY_S", 0.25)  # `wait_all_tasks_blocked` polls at 0.1 s
    async with scripted() as script:
        script.sender._key = key = SimpleNamespace(public_key=KEYS[0].public_key, sign=fault)
        await script.order(b"patient")
        await script.order(b"hasty", timeout=0.01)
        await until(lambda: script.outcomes)
        assert not script.sent and "the key cannot sign the calls" in caplog.text
        key.sign = KEYS[0].sign
        await until(lambda: script.sent)
        await script.execute(script.sent[0])
        assert script.outcomes == {b"hasty": NotReady, b"patient": b"PATIENT"}
