"""A node under overload goes on answering at the chain's capacity, and refuses the rest before it sends it."""

from collections import Counter, deque
from random import Random
from types import SimpleNamespace

import anyio
import pytest
from trio.testing import MockClock

from bftkit import NotAccepted, NotReady, OutcomeUnknown, Overloaded
from bftkit.apps.backlog import IDLE_S, Backlog
from bftkit.apps.replicated import Call, Limits
from bftkit.apps.replicated.batteries import Counter as Tally
from bftkit.apps.replicated.node.sender import Chain, Sender
from bftkit.apps.replicated.node.transaction import Transaction, decode, sign
from tests.apps.replicated.node.parts import KEYS, Group
from tests.virtual_nodes import with_virtual_nodes

BLOCK_S, BLOCK_CALLS = 0.2, 10
CAPACITY = BLOCK_CALLS / BLOCK_S


@pytest.fixture(autouse=True)
def seeded(monkeypatch):
    """Trio shuffles the tasks that are ready. These are the switches with which Hypothesis seeds that."""
    monkeypatch.setattr("trio._core._run._ALLOW_DETERMINISTIC_SCHEDULING", True)
    monkeypatch.setattr("trio._core._run._r", Random(0))


class SlowChain:
    """Takes whole transactions in their order, and keeps its mempool closed while `is_full`."""

    def __init__(self, block_s=BLOCK_S, block_calls=BLOCK_CALLS, latency_s=0, call_s=0):
        self.block_s, self.block_calls, self.latency_s, self.call_s = block_s, block_calls, latency_s, call_s
        self.pool, self.executed = deque(), set()
        self.pause, self.is_full = (0, 0), False
        chain = Chain(Group().genesis, self, self.look_up, None, lambda: block_calls, lambda _: call_s)
        self.sender = Sender(chain, KEYS[0], "acme")
        self.outcomes = []

    async def submit(self, data):
        await anyio.sleep(self.latency_s)
        if self.is_full:
            return SimpleNamespace(finalized=self.refuse)
        self.pool.append((decode(data).calls, is_final := anyio.Event()))
        return SimpleNamespace(finalized=is_final.wait)

    async def refuse(self):
        raise Overloaded("the pool is full")

    async def look_up(self, transaction):
        return [b"" if each.lane in self.executed else None for each in transaction.calls]

    async def make_blocks(self):
        while True:
            await anyio.sleep(self.block_s)
            room = 0 if self.pause[0] <= anyio.current_time() < self.pause[1] else self.block_calls
            block = []
            while self.pool and len(self.pool[0][0]) <= room:
                block.append(self.pool.popleft())
                room -= len(block[-1][0])
            if self.call_s:
                await anyio.sleep(self.call_s * sum(len(calls) for calls, _ in block))
            for calls, is_final in block:
                self.executed |= {each.lane for each in calls}
                is_final.set()

    async def call(self, lane, timeout):
        began = anyio.current_time()
        try:
            outcome = await self.sender.order(Call("", lane, 1, 1, b""), timeout)
        except (NotAccepted, OutcomeUnknown) as error:
            outcome = error
        self.outcomes.append(SimpleNamespace(lane=lane, kind=type(outcome), began=began, ended=anyio.current_time()))

    def run(self, work):
        async def main():
            async with anyio.create_task_group() as tasks:
                tasks.start_soon(self.sender.run, tasks)
                tasks.start_soon(self.make_blocks)
                await work()
                tasks.cancel_scope.cancel()

        anyio.run(main, backend="trio", backend_options={"clock": MockClock(autojump_threshold=0)})

    def offer(self, rate, seconds, timeout):
        async def work():
            async with anyio.create_task_group() as callers:
                for number in range(int(rate * seconds)):
                    await anyio.sleep_until(number / rate)
                    callers.start_soon(self.call, str(number), timeout)

        self.run(work)
        return Counter(each.kind for each in self.outcomes)


@pytest.mark.full
@pytest.mark.parametrize("load", [3, 10])
def test_the_chain_works_only_for_callers_that_get_their_results(load):
    chain = SlowChain()
    kinds = chain.offer(load * CAPACITY, seconds=12, timeout=5)
    assert kinds[bytes] >= 0.9 * len(chain.executed) >= 0.8 * CAPACITY * 12
    refused = [each for each in chain.outcomes if each.kind is NotAccepted]
    assert chain.executed.isdisjoint(each.lane for each in refused)
    delays = [each.ended - each.began for each in refused if each.began > 6]
    assert sum(delay < 0.02 for delay in delays) >= 0.9 * len(delays) > 0


@pytest.mark.parametrize("block_s", [1, 2, 3])
def test_that_holds_for_slow_blocks_too(block_s):
    chain = SlowChain(block_s)
    chain.offer(3 * BLOCK_CALLS / block_s, seconds=60, timeout=10)
    results = sum(each.kind is bytes and 24 < each.ended <= 60 for each in chain.outcomes)
    assert results >= 0.75 * 36 * BLOCK_CALLS / block_s


@pytest.mark.slow
@with_virtual_nodes
async def test_a_whole_node_answers_at_its_capacity_while_it_gets_three_times_as_many_calls():
    capacity, outcomes = 100, Counter()

    async def add():
        try:
            await node.within(5).call(Tally.add, 1)
            outcomes["result"] += 1
        except NotReady:
            outcomes["refused"] += 1
        except OutcomeUnknown:
            outcomes["unknown"] += 1

    async def offer(seconds):
        began = anyio.current_time()
        for number in range(3 * capacity * seconds):
            await anyio.sleep_until(began + number / (3 * capacity))
            callers.start_soon(add)

    group = Group(1, block_interval_ms=200, app_state={"accounts": {"shop": [KEYS[0].public_key.hex()]}})
    async with (
        group.node(0, Tally(), limits=Limits(max_calls_per_block=20)) as node,
        anyio.create_task_group() as callers,
    ):
        await node.call(Tally.add, 1)
        await offer(seconds=10)
        before = await node.stale.call(Tally.value)
        outcomes.clear()
        await offer(seconds=6)
        executed = await node.stale.call(Tally.value) - before
        callers.cancel_scope.cancel()
    assert outcomes["result"] >= 0.9 * executed >= 0.8 * capacity * 6
    assert outcomes["refused"] >= 0.9 * 2 * capacity * 6


@pytest.mark.parametrize(("latency_s", "timeout"), [(0.45, 2), (2.5, 10)])
def test_a_long_latency_does_not_pass_for_a_queue(latency_s, timeout):
    chain = SlowChain(latency_s / 5, 1_000, latency_s)

    async def trickle_and_burst():
        async with anyio.create_task_group() as callers:
            for number in range(240):
                callers.start_soon(chain.call, str(number), timeout)
                if number < 40:
                    await anyio.sleep(latency_s / 5)

    chain.run(trickle_and_burst)
    assert {each.kind for each in chain.outcomes} == {bytes}


def test_slow_commands_do_not_make_each_block_longer_than_the_last():
    chain = SlowChain(block_s=0.02, block_calls=10_000, call_s=0.05)
    kinds = chain.offer(3 * 20, seconds=30, timeout=10)
    late_results = [each for each in chain.outcomes if each.kind is bytes and 20 <= each.ended < 30]
    assert len(late_results) >= 0.8 * 20 * 10 and not kinds[OutcomeUnknown]


def test_slow_blocks_with_room_take_all_calls_of_a_steady_caller():
    chain = SlowChain(block_s=3, block_calls=10_000)

    async def work():
        await anyio.sleep(2.99)
        await chain.call("on an idle chain", 9)
        async with anyio.create_task_group() as callers:
            for number in range(1_500):
                await anyio.sleep(0.02)
                callers.start_soon(chain.call, str(number), 9)

    chain.run(work)
    assert Counter(each.kind for each in chain.outcomes) == {bytes: 1_501}


def test_a_caller_who_tries_again_at_once_gets_through():
    chain = SlowChain()

    async def insist():
        async with anyio.create_task_group() as callers:
            for number in range(600):
                callers.start_soon(chain.call, str(number), 5)
                await anyio.sleep(1 / (3 * CAPACITY))
            for _ in range(1_000):
                await chain.call("again", 2)
                if "again" in chain.executed:
                    return

    chain.run(insist)
    assert "again" in chain.executed


@pytest.mark.parametrize("pause_s", [0, 3, 6])
def test_a_chain_that_stands_still_for_a_while_refuses_nothing(pause_s):
    chain = SlowChain()
    chain.pause = 2, 2 + pause_s
    assert chain.offer(CAPACITY / 4, seconds=12, timeout=10).keys() == {bytes}


def test_after_a_slow_spell_calls_with_a_short_timeout_get_through_beside_patient_ones():
    chain = SlowChain(block_s=2, block_calls=20, latency_s=0.3)

    async def work():
        async with anyio.create_task_group() as callers:
            for number in range(100):
                callers.start_soon(chain.call, f"burst {number}", 60)
            for number in range(150):
                await anyio.sleep(0.2)
                chain.block_s = 2 if number < 100 else 0.1
                callers.start_soon(chain.call, f"patient {number}", 60)
                if number > 40:
                    callers.start_soon(chain.call, f"hasty {number}", 2)

    chain.run(work)
    assert NotAccepted in {each.kind for each in chain.outcomes if each.began < 20}
    assert {each.kind for each in chain.outcomes if each.began > 25} == {bytes}


def test_a_burst_on_an_idle_chain_is_not_judged_by_a_slow_spell_of_long_ago():
    chain = SlowChain()

    async def work():
        for chain.block_s, count in (1, 60), (0.1, 150):
            async with anyio.create_task_group() as callers:
                for number in range(count):
                    callers.start_soon(chain.call, f"{number} of {count}", 10)
            await anyio.sleep(60)

    chain.run(work)
    assert {each.kind for each in chain.outcomes} == {bytes}


def test_calls_that_are_sent_at_once_are_judged_by_the_last_burst_however_long_ago():
    """Relayed transactions cannot be refused later, so each burst of a periodic job would get unknown outcomes."""
    backlog = Backlog()
    for second in range(1, 10):
        backlog.on_answered(10, 0, second)
    with backlog.admitted(10, calls=100), pytest.raises(NotAccepted), backlog.admitted(10):
        pass
    backlog.forget_if_idle(10 + IDLE_S)
    assert not backlog.wait_s(100, 10)


def test_a_call_that_the_mempool_never_admits_is_not_accepted():
    chain = SlowChain()
    chain.is_full = True
    assert chain.offer(1, seconds=1, timeout=1.05) == {NotAccepted: 1}


def test_a_transaction_of_another_key_is_refused_at_once_by_a_full_mempool():
    chain = SlowChain()
    chain.is_full = True
    transaction = Transaction(KEYS[1].public_key, "", (Call("", "lane", 1, 1, b""),))

    async def relay():
        with pytest.raises(NotAccepted, match="the pool is full"):
            await chain.sender.relay(sign(transaction, KEYS[1], bytes(32)), transaction, print)

    chain.run(relay)
