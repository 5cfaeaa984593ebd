"""Each call is executed at most once and gets its own result, whatever becomes of the transactions that carry it."""

import dataclasses
import threading
from contextlib import asynccontextmanager
from types import SimpleNamespace

import anyio
import pytest
from msgspec.structs import replace

from bftkit import Cluster, NotAccepted, OutcomeUnknown, SigningKey, TransactionRejected
from bftkit.apps.replicated import Call, Governance, encode_call
from bftkit.apps.replicated.node import sender
from bftkit.apps.replicated.node.sender import MAX_FLIGHTS, Chain, Sender
from bftkit.apps.replicated.node.transaction import MAX_CALLS, LanePool, Transaction, decode, sign
from bftkit.errors import BftkitError, CallConflict, CallExpired
from bftkit.signatures import verify
from tests.apps.replicated.node.parts import KEYS, PATIENCE_S, Diary, Group, call, until

pytestmark = pytest.mark.anyio


class Script:
    """Stands in for the mempool and the state, so that a test decides the fate of each transaction."""

    def __init__(self, tasks):
        self.tasks, self.sent, self.left, self.rows, self.barriers = tasks, [], [], {}, 0
        self.outcomes: dict[bytes, object] = {}
        chain = Chain(Group().genesis, self, self.look_up, self.barrier, lambda: 1 << 20, lambda _: None)
        self.sender = Sender(chain, KEYS[0], "acme")

    async def submit(self, data):
        self.sent.append([each.command for each in decode(data).calls])
        self.left.append(has_left := anyio.Event())
        return SimpleNamespace(finalized=has_left.wait)

    async def look_up(self, transaction):
        return [self.rows.get(each.command) for each in transaction.calls]

    async def barrier(self):
        self.barriers += 1
        self.rows = {command: command.upper() for command in self.rows}

    async def order(self, *commands, timeout=PATIENCE_S):
        async def one(command):
            try:
                self.outcomes[command] = await self.sender.order(Call("", "lane", 1, 1, command), timeout)
            except BftkitError as error:
                self.outcomes[command] = type(error)

        for command in commands:
            self.tasks.start_soon(one, command)
        await anyio.wait_all_tasks_blocked()

    async def execute(self, index, *commands):
        self.rows |= {command: command.upper() for command in commands or self.sent[index]}
        self.left[index].set()
        await anyio.wait_all_tasks_blocked()


@asynccontextmanager
async def scripted(linger_s=PATIENCE_S, lookup_s=PATIENCE_S):
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(sender, "LINGER_S", linger_s)
        patch.setattr(sender, "MAX_LINGER_S", linger_s)
        patch.setattr(sender, "LOOKUP_S", lookup_s)
        patch.setattr(sender, "RETRY_S", 0.25)  # `wait_all_tasks_blocked` polls at 0.1 s
        async with anyio.create_task_group() as tasks:
            script = Script(tasks)
            tasks.start_soon(script.sender.run, tasks)
            yield script
            tasks.cancel_scope.cancel()


async def test_a_call_is_signed_at_once_and_those_that_arrive_meanwhile_share_the_next_transaction():
    async with scripted() as script:
        for command in (b"a", b"b", b"c"):
            await script.order(command)
        assert script.sent == [[b"a"]]
        await script.execute(0)
        assert script.outcomes == {b"a": b"A"}
        await script.execute(1)
        assert (script.sent, script.outcomes) == ([[b"a"], [b"b", b"c"]], {b"a": b"A", b"b": b"B", b"c": b"C"})


async def test_callers_that_were_answered_together_share_their_next_transaction():
    async with scripted() as script:
        for command in (b"a", b"b", b"c"):
            await script.order(command)
        await script.execute(0)
        await script.execute(1)
        await script.order(b"d")
        await script.order(b"e")
        assert script.sent[2:] == [[b"d", b"e"]]


async def test_a_slow_block_holds_up_no_call_until_a_bounded_number_of_transactions_is_in_flight():
    async with scripted(0) as script:
        for number in range(MAX_FLIGHTS + 2):
            await script.order(b"%d" % number)
            await until(lambda: len(script.sent) >= min(number + 1, MAX_FLIGHTS))  # noqa: B023
        assert len(script.sent) == MAX_FLIGHTS
        await script.execute(3)
        await until(lambda: len(script.sent[-1]) == 2)


async def test_only_a_call_that_has_no_result_and_still_has_a_caller_is_sent_again():
    async with scripted() as script:
        await script.order(b"first")
        async with anyio.create_task_group() as impatient:
            impatient.start_soon(script.sender.order, Call("", "lane", 1, 1, b"a"), PATIENCE_S)
            await script.order(b"b", b"c")
            await script.execute(0)
            impatient.cancel_scope.cancel()
        await script.execute(1, b"b")
        await until(lambda: len(script.sent) == 3)
        assert (script.sent[2], script.outcomes[b"b"]) == ([b"c"], b"B")


async def test_a_call_gets_its_result_although_its_transaction_stays_in_the_mempool():
    async with scripted(lookup_s=0.25) as script:
        await script.order(b"a")
        script.rows[b"a"] = b"A"
        await until(lambda: script.outcomes == {b"a": b"A"})


async def test_a_refusal_counts_only_after_a_barrier():
    async with scripted() as script:
        await script.order(b"a")
        script.rows[b"a"] = TransactionRejected("the node is behind")
        script.left[0].set()
        await until(lambda: script.outcomes)
        assert (script.barriers, script.outcomes) == (1, {b"a": b"A"})


async def test_a_timeout_says_whether_the_command_may_still_run():
    async with scripted() as script:
        await script.order(b"first")
        await script.order(b"never sent", timeout=0)
        await script.order(b"a")
        await script.execute(0)
        assert (script.sent[1], script.outcomes[b"never sent"]) == ([b"a"], NotAccepted)


async def test_a_command_is_not_sent_after_its_caller_is_cancelled():
    async with scripted() as script:
        await script.order(b"first")
        async with anyio.create_task_group() as callers:
            callers.start_soon(script.sender.order, Call("", "lane", 1, 1, b"never sent"), PATIENCE_S)
            await anyio.wait_all_tasks_blocked()
            callers.cancel_scope.cancel()
        await script.order(b"a")
        await script.execute(0)
        assert script.sent[1] == [b"a"]


async def test_closing_ends_all_calls():
    async with scripted() as script:
        await script.order(b"sent")
        await script.order(b"waiting")
        script.sender.close()
        await script.order(b"late")
        assert [script.outcomes[each] for each in (b"sent", b"waiting", b"late")] == [
            OutcomeUnknown,
            NotAccepted,
            NotAccepted,
        ]


@pytest.mark.parametrize(("count", "length", "fitting"), [(MAX_CALLS + 5, 4, MAX_CALLS), (3, 60_000, 2)])
async def test_a_transaction_is_bounded(count, length, fitting):
    commands = [number.to_bytes(length) for number in range(count)]
    async with scripted() as script:
        await script.order(b"first")
        await script.order(*commands)
        for index in range(2):
            await script.execute(index)
        await script.order(*(b"again %d" % number for number in range(fitting + 1)))  # the rest waits for these
        assert list(map(len, script.sent[:2])) == [1, fitting]
        assert sorted(script.sent[1] + script.sent[2][: count - fitting]) == commands


async def test_a_transaction_has_at_most_the_quota_of_its_account():
    async with scripted() as script:
        script.sender._chain = dataclasses.replace(script.sender._chain, max_calls=lambda: 2)
        await script.order(b"a", b"b", b"c", b"d")
        await script.execute(0)
        assert max(map(len, script.sent)) == 2


@pytest.mark.parametrize("fault", [lambda data: 1 / 0, KEYS[1].sign])
async def test_calls_wait_while_the_key_cannot_sign(fault, caplog):
    async with scripted() as script:
        script.sender._key = key = SimpleNamespace(public_key=KEYS[0].public_key, sign=fault)
        await script.order(b"patient")
        await script.order(b"hasty", timeout=0.01)
        await until(lambda: script.outcomes and "the key cannot sign the calls" in caplog.text)
        assert not script.sent
        key.sign = KEYS[0].sign
        await until(lambda: script.sent)
        await script.execute(0)
        assert script.outcomes == {b"hasty": NotAccepted, b"patient": b"PATIENT"}


async def test_a_call_that_gives_up_while_a_slow_key_signs_it_is_not_sent():
    asked, released = threading.Event(), threading.Event()

    def slow(data):
        asked.set()
        assert released.wait(PATIENCE_S)
        return KEYS[0].sign(data)

    async with scripted() as script:
        script.sender._key = SimpleNamespace(public_key=KEYS[0].public_key, sign=slow)
        await script.order(b"hasty")
        await until(asked.is_set)
        [waiter] = script.sender._waiters
        waiter.has_ended.set()  # as at its timeout
        await until(lambda: script.outcomes)
        await script.order(b"patient")
        released.set()
        await until(lambda: script.sent)
        assert (script.outcomes, script.sent) == ({b"hasty": NotAccepted}, [[b"patient"]])


# --- With nodes ---


@pytest.mark.full
async def test_a_call_with_an_unknown_outcome_can_be_sent_again_through_all_nodes_of_its_account():
    async with Cluster.in_memory(4, Diary, accounts=["local"] * 4) as cluster:
        await cluster.stop_node(2)
        await cluster.stop_node(3)
        with pytest.raises(OutcomeUnknown) as unknown:
            await cluster.within(0.5).call(Diary.write, "a")
        for index in (2, 3):
            await cluster.start_node(index)
        for node in cluster.nodes[::-1]:
            assert await node.within(PATIENCE_S).resubmit(Diary.write, unknown.value.call) == 1
        assert await call(cluster, Diary.read) == ["a"]


async def test_a_call_that_does_not_run_gets_its_reason():
    async with Group(1).node() as node:
        await node.submit_call(one := Call("ann", "key", 1, node.now_ms() + 600_000, encode_call(Diary.write, "a")))
        for error, changes in (
            (CallConflict, {"command": b"other"}),
            (CallExpired, {"lane": "other", "expires_ms": 1}),
            (ValueError, {"lane": ""}),
            (ValueError, {"name": "\ud800"}),
            (ValueError, {"expires_ms": one.expires_ms + 3_600_000}),
        ):
            with pytest.raises(error):
                await node.submit_call(replace(one, **changes), timeout=PATIENCE_S)


async def test_a_lane_is_used_again_only_after_a_result():
    async with Group(2).node() as node:
        with pytest.raises(OutcomeUnknown):
            await node.within(0.3).call(Diary.write, "a")
        assert not node._lanes._idle
    async with Group(1).node() as node:
        for _ in range(3):
            await call(node, Diary.write, "a")
        assert [number for _, number in node._lanes._idle] == [4]


async def test_a_node_relays_what_another_key_has_signed():
    def signed(text):
        one = LanePool().new_call(encode_call(Diary.sign_guest_book, text), node.now_ms(), 0)
        return sign(Transaction(key.public_key, "", (one,)), key, node.validator.config.genesis.hash)

    key = SigningKey.generate()
    async with Group(1).node() as node:
        data = signed("hello")
        assert [await node.submit_transaction(data, timeout=PATIENCE_S) for _ in range(2)] == [[b"\x01"]] * 2
        for refused, words in ((signed("rude"), "door is closed"), (data[:-1] + b"!", "signature"), (b"", "malformed")):
            with pytest.raises(TransactionRejected, match=words):
                await node.submit_transaction(refused, timeout=PATIENCE_S)


async def test_a_node_verifies_a_relayed_signature_once(monkeypatch):
    key, verified = SigningKey.generate(), []
    async with Group(1).node() as node:
        await call(node, Diary.read)  # after the first block, no other clears the mempool's verdicts
        one = LanePool().new_call(encode_call(Diary.sign_guest_book, "hello"), node.now_ms(), PATIENCE_S)
        data = sign(Transaction(key.public_key, "", (one,)), key, node.validator.config.genesis.hash)
        counted = lambda *arguments: verified.append(arguments) or verify(*arguments)  # noqa: E731
        monkeypatch.setattr("bftkit.apps.replicated.node.transaction.verify", counted)
        await node.submit_transaction(data, timeout=PATIENCE_S)
    assert len(verified) == 1


async def test_a_false_account_learns_no_result_but_a_key_that_removes_itself_does():
    def signed(one):
        return sign(Transaction(key.public_key, node.account, (one,)), key, node.validator.config.genesis.hash)

    key = SigningKey.generate()
    async with Group(1).node() as node:
        await node.submit_call(one := Call("", "a", 1, node.now_ms() + 600_000, encode_call(Diary.write, "a")))
        for _ in range(2):
            with pytest.raises(TransactionRejected, match="does not sign for"):
                await node.submit_transaction(signed(one), timeout=PATIENCE_S)
            await call(node, Governance.change_keys, [key.public_key], [])
            removal = LanePool().new_call(encode_call(Governance.change_keys, [], [key.public_key]), node.now_ms(), 0)
            assert await node.submit_transaction(signed(removal), timeout=PATIENCE_S) == [b"\xc0"]


@pytest.mark.full
async def test_a_full_node_without_an_account_reads_and_signs_for_itself():
    async with Cluster.in_memory(1, Diary) as cluster:
        full = await cluster.add_node()
        assert await call(full, Diary.sign_guest_book, "hello") == 1
        with pytest.raises(TransactionRejected, match="no such open command"):
            await call(full, Diary.write, "a")
        assert await call(full, Diary.read) == [f"{full.validator.public_key.hex()[:4]}: hello"]
