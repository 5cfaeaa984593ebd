"""No proposer can forge, repeat or move a command, at any depth."""

import tracemalloc
from contextlib import closing
from types import SimpleNamespace

import anyio
import msgspec
import pytest

from bftkit import Executed, SigningKey, Validator
from bftkit.apps.replicated import encode_call
from bftkit.apps.replicated.node.transaction import (
    COMMAND_OVERHEAD_BYTES,
    MAX_COMMANDS,
    Transaction,
    command_room,
    decode_payload,
    encode_payload,
    sign,
)
from bftkit.errors import TransactionRejected
from tests.apps.replicated.node.parts import KEYS, PATIENCE_S, Diary, Group, call

pytestmark = pytest.mark.anyio

WRITE = encode_call(Diary.write, "a")
GENESIS = Group().genesis


def signed(key=KEYS[1], number=1, commands=(WRITE,), *, signer=None, genesis=GENESIS):
    return sign(Transaction(key.public_key, number, bytes(16), commands), signer or key, genesis.hash)


def invalid_blocks():
    return {
        "forged": [signed(signer=KEYS[2])],
        "altered": [signed()[:-1] + b"b"],
        "stranger": [signed(SigningKey(bytes(32)))],
        "other chain": [signed(genesis=Group(engine="raft").genesis)],
        "number 0": [signed(number=0)],
        "negative number": [signed(number=-1)],
        "largest number": [signed(number=2**64 - 1)],
        "twice": [signed(), signed()],
        "two of one key": [signed(number=1), signed(number=2)],
        "long command": [signed(commands=(bytes(65_537),))],
        "many commands": [signed(commands=(b"",) * (MAX_COMMANDS + 1))],
        "no commands": [signed(commands=())],
        "empty transaction": [b""],
        "many transactions": [b""] * 100_000,
    }


def block_of(*transactions, time_ms=1):
    header = SimpleNamespace(parent_hash=bytes(32))
    fields = {"height": 1, "time_ms": time_ms, "hash": b"", "header": header, "proposer": KEYS[1].public_key}
    return SimpleNamespace(payload=encode_payload([*transactions]), **fields)


async def accepts(node, payload, *pending):
    return await node._application.validate(SimpleNamespace(payload=payload), pending)


async def proposed(node, offered=(), *pending, height=2, time_ms=0):
    context = SimpleNamespace(transactions=offered, pending=pending, height=height, time_ms=time_ms)
    payload = await node._application.propose(context)
    return None if payload is None else decode_payload(payload)


async def test_a_block_has_at_most_one_signed_transaction_of_each_validator():
    async with Group().node() as node:
        assert await accepts(node, b"")
        assert await accepts(node, encode_payload([signed(key) for key in KEYS]))
        assert [name for name, each in invalid_blocks().items() if await accepts(node, encode_payload(each))] == []
        for payload in (b"\xc1", b"\x91" * 10_000, msgspec.msgpack.encode([1]), encode_payload([signed()]) + b"\0"):
            assert not await accepts(node, payload)


async def test_a_final_transaction_is_neither_valid_nor_admitted_again():
    group = Group(1)
    async with group.node() as node:
        await call(node, Diary.write, "a")
        payload = (await node.validator.block(node.validator.status().height))[0].payload
        assert payload and not await accepts(node, payload)
    async with group.node() as node:
        assert not await accepts(node, payload)
        with pytest.raises(TransactionRejected, match="number has been used"):
            await (await node._application.mempool.submit(*decode_payload(payload))).admitted()
        assert await call(node, Diary.read) == ["a"]


async def test_a_proposer_takes_one_new_transaction_of_each_validator():
    offered = [signed(number=0), signed(number=2), signed(number=1), signed(KEYS[2])]
    async with Group().node() as node:
        assert await proposed(node, offered) == [offered[1], offered[3]]
        assert await proposed(node, offered[:1]) is None
        assert await proposed(node, height=1) == []


async def test_a_number_in_a_pending_or_an_executed_block_counts_as_used():
    first, rival, second = signed(), signed(commands=(b"",)), signed(number=2)
    async with Group().node() as node:
        pending = block_of(first), block_of(signed(KEYS[2]))
        for is_executed in (False, True):
            if is_executed:
                await node._application.execute(pending[0])
                pending = pending[1:]
            assert [await accepts(node, encode_payload([each]), *pending) for each in (first, rival)] == [False, False]
            assert await accepts(node, encode_payload([second]), *pending)
            assert await proposed(node, [rival, second], *pending) == [second]


async def test_a_due_timer_needs_one_block_at_any_depth():
    async with Group().node(clock=lambda: 0) as node:
        await node._application.execute(block_of(signed(commands=(encode_call(Diary.write_in, 1, "a"),))))
        assert await proposed(node, time_ms=1_000) is None
        assert await proposed(node, time_ms=1_001) == []
        assert await proposed(node, (), block_of(time_ms=1_000), time_ms=1_002) == []
        assert await proposed(node, (), block_of(time_ms=1_001), time_ms=1_002) is None


class Replayer:
    """A Byzantine validator's application: it learns each app hash from a correct node, and proposes old payloads."""

    def __init__(self, correct):
        self.correct, self.payload = correct, None

    async def tip(self):
        return 0

    async def propose(self, context):
        return self.payload

    async def validate(self, block, pending):
        return True

    async def execute(self, block):
        return Executed(block.height, (await self.correct.validator.block(block.height))[1].result.app_hash)

    async def commit(self, block, certificate):
        self.payload = block.payload or self.payload


@pytest.mark.full
@pytest.mark.parametrize("depth", [1, 4])
async def test_a_validator_that_proposes_old_transactions_repeats_no_command(depth, caplog):
    group = Group(term_ms=0, depth=depth)
    async with group.node(0) as first, group.node(1), group.node(2):
        liar = Replayer(first)
        with closing(group.network.connect(KEYS[3].public_key)) as transport, anyio.fail_after(PATIENCE_S):
            async with Validator(group.config(3), KEYS[3], liar, transport=transport):
                count = 0
                while "the application does not accept it" not in caplog.text:
                    assert await call(first, Diary.write, str(count)) == (count := count + 1)
        assert await call(first, Diary.read) == [str(number) for number in range(count)]


@pytest.mark.full
async def test_the_results_of_another_validator_are_not_kept():
    group = Group(2)
    transaction = signed(commands=(encode_call(Diary.zeros, 1 << 20),) * 100, genesis=group.genesis)
    async with group.node() as node:
        tracemalloc.start()
        try:
            await node._application.execute(block_of(transaction))
            assert 1 << 20 < tracemalloc.get_traced_memory()[1] < 20 << 20
        finally:
            tracemalloc.stop()


@pytest.mark.parametrize("max_payload_bytes", [1 << 18, 1 << 20, 16 << 20])
async def test_the_longest_transaction_is_admitted(max_payload_bytes):
    group = Group(2, max_payload_bytes=max_payload_bytes)
    count, rest = divmod(command_room(group.genesis) - COMMAND_OVERHEAD_BYTES, 65_536 + COMMAND_OVERHEAD_BYTES)
    data = signed(number=2**53 - 1, commands=(bytes(65_536),) * count + (bytes(rest),), genesis=group.genesis)
    async with group.node() as node:
        await (await node._application.mempool.submit(data)).admitted()
