"""An application changes the pace and the size of blocks."""

import os
from contextlib import AsyncExitStack
from itertools import pairwise

import pytest

from bftkit import SigningKey, TransactionRejected
from bftkit.chain import BlockParameters, Genesis, MemoryStorage, Mempool, Validator, ValidatorConfig
from bftkit.testing import LocalChain
from tests.chain.test_operation import add, until
from tests.chain.test_validator import AsyncNotary, Notary, alone, height_of, include

pytestmark = pytest.mark.anyio

SMALL, LARGE = BlockParameters(0, None, 1 << 10), BlockParameters(0, None, 4 << 20)


def notary_with(**parameters: BlockParameters) -> AsyncNotary:
    """Return an application that takes each name as a payload which sets these parameters."""
    notary = AsyncNotary()
    notary.changes = {name.encode(): {"parameters": each} for name, each in parameters.items()}
    return notary


@pytest.mark.parametrize("depth", [1, 4])
async def test_empty_blocks_begin_at_the_new_interval_and_end_again(depth):
    ticking = BlockParameters(30, 0, 1 << 20)
    async with LocalChain(
        [notary_with(tick=ticking, rest=BlockParameters(0, None, 1 << 20)) for _ in range(4)], depth=depth
    ) as chain:
        assert await include(chain, b"tick") == 1
        assert [validator.status().parameters for validator in chain.validators.values()] == [ticking] * 4
        await chain.wait_for_height(4)
        height = await include(chain, b"rest")
        assert await chain.validators[0].barrier() == height
        assert await include(chain, b"next") == height + 1
    blocks = [block for block, _ in chain.applications[0].final[:height]]
    assert {block.payload for block in blocks[1:-1]} == {b""}
    assert min(after.time_ms - before.time_ms for before, after in pairwise(blocks)) >= 30


async def test_a_lowered_limit_binds_the_next_proposal_also_after_a_restart(caplog):
    disk, notary = MemoryStorage(), notary_with(lower=SMALL)
    async with alone(notary, disk) as validator:
        await add(validator, notary, b"lower")
        await add(validator, notary, bytes(1_024))
    notary.pool.append(bytes(1_025))
    async with alone(notary, disk):
        await until(lambda: "propose returned 1,025 bytes, but max_payload_bytes is 1,024" in caplog.text)


async def test_a_mempool_follows_the_limit():
    class Pooled(Notary):
        def propose(self, context):
            return super().propose(context) or (b" ".join(context.transactions) if is_open else None) or None

    notary, mempool, is_open = Pooled(), Mempool(bytes, split=bytes.split), False
    notary.changes = notary_with(lower=SMALL, higher=LARGE).changes
    async with LocalChain([notary], mempools=[mempool], leader_timeout_ms=100) as chain:
        await (waiting := await mempool.submit(b"a" * 2_000)).admitted()
        await include(chain, b"lower")
        is_open = True
        assert await (await mempool.submit(b"short")).finalized() == 2
        with pytest.raises(TransactionRejected, match="the payload limit was lowered"):
            await waiting.finalized()
        with pytest.raises(TransactionRejected, match="bytes"):
            await (await mempool.submit(b"b" * 2_000)).admitted()
        height = await include(chain, b"higher")
        assert await (await mempool.submit(b"c" * (1 << 20))).finalized() == height + 1


@pytest.mark.full
@pytest.mark.network
@pytest.mark.parametrize("anyio_backend", ["asyncio"])
@pytest.mark.parametrize("depth", [1, 4])
async def test_a_raised_and_lowered_limit_holds_on_the_default_transport(anyio_backend, depth, tmp_path, caplog):
    keys = [SigningKey(bytes([number]) * 32) for number in range(1, 6)]
    genesis = Genesis("sizes", {key.public_key: 1 for key in keys[:3]}, max_payload_bytes=1 << 10, depth=depth)
    notaries = [notary_with(higher=LARGE, lower=SMALL) for _ in keys]
    payloads = [b"before", b"higher", os.urandom(4 << 20), os.urandom(4 << 20), b"lower", b"after"]

    def node(number: int, *seeds: Validator) -> Validator:
        addresses = [str(seed.address) for seed in seeds]
        access = {"listen": "127.0.0.1:0", "allowed_peers": [key.public_key for key in keys]}
        config = ValidatorConfig(genesis, tmp_path / str(number), seeds=addresses, **access)
        return Validator(config, keys[number], notaries[number])

    async with AsyncExitStack() as stack:
        running: list[Validator] = []
        for number in range(4):  # three validators, all of whose votes are needed, and a full node
            running.append(await stack.enter_async_context(node(number, *running)))
        for payload in payloads:
            for validator, notary in zip(running, notaries, strict=False):
                notary.pool.append(payload)
                validator.wake()
            await height_of(running[0], notaries[0], payload)
        await running[3].wait_for_height(len(payloads))
    # The source starts with the lowered limit, and the new node with that of the genesis.
    async with node(0) as source, node(4, source) as late:
        await late.wait_for_height(len(payloads))
        assert late.status().parameters == SMALL
    for notary in notaries[3:]:
        assert [block.payload for block, _ in notary.final] == payloads
    events = {getattr(record, "event", "") for record in caplog.records}
    assert not events & {"invalid-message", "peer-malformed"}
