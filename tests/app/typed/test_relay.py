"""A relay orders only transactions that pass their check, or that may depend on one that does."""

from typing import Any

import anyio
import pytest
from msgspec.structs import replace

from bftkit import (
    Cluster,
    Rejected,
    Replicated,
    SignedTransaction,
    SigningKey,
    Table,
    caller,
    command,
    sign_transaction,
)
from bftkit.app.execution.blocks import BlockHeader, after_block
from bftkit.app.typed.relay import MAX_DEPENDENT, Relay
from bftkit.app.typed.replay import ClaimState
from bftkit.client.receipt import Receipt
from bftkit.client.replies import value_of
from tests.app.typed.test_signed import ANN, BOB, STRANGER, Member, signed

pytestmark = pytest.mark.anyio


@pytest.fixture
def anyio_backend():
    return "asyncio"  # which starts tasks in order


class Wallets(Replicated):
    sequences: Table[bytes, int]

    def __init__(self) -> None:
        self.sequences[ANN.public_key] = self.sequences[BOB.public_key] = 0

    @command(open_to_all=True)
    def step(self, sequence: int) -> int:
        self.sequences[caller()] += 1
        return sequence

    @step.check
    def is_next(self, sequence: int) -> None:
        if self.sequences.get(caller()) != sequence:
            raise Rejected("wrong sequence number")


def step(cluster: Cluster, key: SigningKey, sequence: int) -> SignedTransaction:
    return sign_transaction(key, cluster.cluster_id, Wallets.step, {"sequence": sequence})


async def together(send: Any, transactions: list[SignedTransaction]) -> list[Any]:
    """Relay transactions concurrently, and return each result or reason."""
    outcomes: list[Any] = [None] * len(transactions)

    async def relay(index: int) -> None:
        try:
            outcomes[index] = await send(transactions[index])
        except Rejected as error:
            outcomes[index] = error.reason.partition(":")[0]

    async with anyio.create_task_group() as tasks:
        for index in range(len(transactions)):
            tasks.start_soon(relay, index)
    return outcomes


@pytest.mark.parametrize("engine", ["raft", "pbft", "hotstuff"])
async def test_dependent_transactions_are_ordered_and_the_junk_between_them_is_not(engine):
    async with Cluster.in_memory(4, Wallets, engine=engine) as cluster:
        node, forged = cluster.nodes[1], replace(step(cluster, STRANGER, 0), signer=ANN.public_key)
        sent = [each for n in range(10) for each in (step(cluster, ANN, n), step(cluster, STRANGER, 0), forged)]
        outcomes = await together(lambda each: node.within(60).relay(Wallets.step, each), sent)
        assert outcomes == [each for n in range(10) for each in (n, "wrong sequence number", "invalid signature")]
        assert node.runtime.apply_loop.executor.applied == 10


async def test_a_refusal_is_not_final_until_the_nonce_is_used():
    async with Cluster.in_memory(1, Wallets, engine="raft") as cluster:
        calls, early = cluster.within(60), step(cluster, ANN, 1)
        with pytest.raises(Rejected) as refused:
            await calls.relay(Wallets.step, early)
        assert [await calls.relay(Wallets.step, each) for each in (step(cluster, ANN, 0), early, early)] == [0, 1, 1]
        with pytest.raises(Rejected, match="nonce reused") as reused:
            await calls.relay(
                Wallets.step,
                sign_transaction(ANN, cluster.cluster_id, Wallets.step, {"sequence": 2}, nonce=early.nonce),
            )
        assert (refused.value.is_final, reused.value.is_final) == (False, True)
        assert cluster.nodes[0].runtime.apply_loop.executor.applied == 2


async def test_a_difference_between_schemas_is_not_a_final_rejection():
    class Other(Replicated):
        @command(open_to_all=True)
        def step(self, sequence: int) -> str:
            return ""

    async with Cluster.in_memory(1, Wallets, engine="raft") as cluster:
        with pytest.raises(Rejected, match="does not match") as refused:
            await cluster.within(60).relay(Other.step, step(cluster, ANN, 0))
        assert not refused.value.is_final


class Lagging:
    """A relay whose stale reads see the initial state, and whose submissions wait until `decide` is set."""

    def __init__(self) -> None:
        self.stale, self.current, self.decide = Member(), Member(), anyio.Event()
        self.relay, self.submitted = Relay(self.query), 0

    async def query(self, request: bytes, *, timeout: float, stale_ok: bool) -> bytes:
        member = self.stale if stale_ok else self.current
        await anyio.lowlevel.checkpoint()
        with after_block(BlockHeader(1, 1), member.limits):
            return value_of(member.runner.query(request, 1))

    async def send(self, transaction: SignedTransaction) -> ClaimState:
        async def submit(timeout: float) -> Receipt:
            self.submitted += 1
            await self.decide.wait()
            self.current.run(transaction.encode())
            return Receipt(1, value_of(self.current.results[0]), None, ((1, 0), 1))

        return (await self.relay.send(transaction, submit, 60)).state


async def test_a_stale_state_does_not_refuse():
    lagging = Lagging()
    lagging.current.run(signed(arguments=f'{{"to": "{BOB.public_key.hex()}", "amount": 50}}'))
    lagging.decide.set()
    assert await together(lagging.send, [SignedTransaction.decode(signed(150, BOB))]) == [ClaimState.EXECUTED]


async def test_a_valid_transaction_admits_a_bounded_number_of_refused_ones():
    lagging = Lagging()
    overdrafts = [signed(500, nonce=f"n{number}") for number in range(MAX_DEPENDENT + 5)]
    sent = [signed(500, nonce="before"), signed(), signed(nonce="old", expires_ms=1), signed(500, BOB), *overdrafts]
    async with anyio.create_task_group() as tasks:
        tasks.start_soon(together, lagging.send, list(map(SignedTransaction.decode, sent)))
        await anyio.wait_all_tasks_blocked()
        lagging.decide.set()
    assert await together(lagging.send, [SignedTransaction.decode(overdrafts[0])]) == ["not covered"]
    assert lagging.submitted == 1 + MAX_DEPENDENT


async def test_a_cancelled_transaction_does_not_let_a_later_one_overtake_an_earlier_one():
    async def send(name: str, scope: anyio.CancelScope) -> None:
        async def query(request: bytes, *, timeout: float, stale_ok: bool) -> bytes:
            if name == "first":
                await checked.wait()
            return b""

        async def submit(timeout: float) -> Receipt:
            submitted.append(name)
            raise Rejected("enough")

        with scope, pytest.raises(Rejected):
            await relay.send(SignedTransaction.decode(signed(nonce=name)), submit, 60, query)

    relay, checked, submitted = Lagging().relay, anyio.Event(), list[str]()
    scopes = {name: anyio.CancelScope() for name in ("first", "second", "third")}
    async with anyio.create_task_group() as tasks:
        for name, scope in scopes.items():
            tasks.start_soon(send, name, scope)
            await anyio.wait_all_tasks_blocked()
        scopes["second"].cancel()
        await anyio.wait_all_tasks_blocked()
        checked.set()
    assert submitted == ["first", "third"]
