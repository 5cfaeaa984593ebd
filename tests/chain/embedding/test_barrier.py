"""`Validator.barrier`, after which a read of the application's state is fresh."""

from contextlib import AsyncExitStack

import anyio
import pytest

from bftkit import Genesis, NotReady, Validator, ValidatorConfig
from bftkit.testing import LocalChain
from tests.chain.embedding.outages import cut_off_keys
from tests.chain.inside import has_passed_a_barrier, machine_of
from tests.chain.parts import signing_key
from tests.chain.test_operation import add, until
from tests.chain.test_validator import AsyncNotary, Notary, alone, height_of, include

pytestmark = pytest.mark.anyio

READERS = pytest.mark.parametrize("reader", [pytest.param(3, id="validator"), pytest.param(4, id="full node")])


def with_a_full_node(notary=AsyncNotary) -> LocalChain:
    return LocalChain([notary() for _ in range(5)], [1, 1, 1, 1, 0], leader_timeout_ms=200)


async def include_at_first_node(chain, payload: bytes) -> int:
    for application in chain.applications:
        application.pool.append(payload)
    chain.wake()
    return await height_of(chain.validators[0], chain.applications[0], payload)


async def test_a_barrier_adds_no_block():
    async with with_a_full_node() as chain:
        assert [await validator.barrier() for validator in chain.validators.values()] == [0] * 5
        assert await include(chain, b"one") == 1
        assert [await validator.barrier() for validator in chain.validators.values()] == [1] * 5
        assert await include(chain, b"two") == 2


@READERS
async def test_a_node_that_was_cut_off_reads_what_others_have_committed(reader, monkeypatch):
    cut_off = cut_off_keys(monkeypatch)
    async with with_a_full_node() as chain:
        validator, application = chain.validators[reader], chain.applications[reader]
        assert await validator.barrier() == 0
        cut_off.add(chain.public_keys[reader])
        await include_at_first_node(chain, b"one")
        height = await include_at_first_node(chain, b"two")
        assert application.final == []
        cut_off.clear()
        assert await validator.barrier() == height == len(application.final)


@READERS
async def test_a_barrier_waits_for_the_commit_of_a_slow_application(reader):
    class Slow(AsyncNotary):
        async def commit(self, block, certificate):
            if self is chain.applications[reader]:
                await until(lambda: has_passed_a_barrier(chain.validators[reader]))
                await anyio.wait_all_tasks_blocked()  # a barrier that does not wait has returned by then
            await super().commit(block, certificate)

    async with (chain := with_a_full_node(Slow)):
        await include_at_first_node(chain, b"one")
        assert await chain.validators[reader].barrier() == 1 == len(chain.applications[reader].final)


@READERS
async def test_cancelled_callers_leave_nothing_behind_and_disturb_no_other(reader, monkeypatch):
    cut_off, heights = cut_off_keys(monkeypatch), []

    async def read():
        heights.append(await validator.barrier())

    async with with_a_full_node() as chain, anyio.create_task_group() as patient:
        validator = chain.validators[reader]
        cut_off.add(chain.public_keys[reader])
        await include_at_first_node(chain, b"one")
        for number in range(50):
            if number % 10 == 5:
                patient.start_soon(read)
            with anyio.move_on_after(0.001):
                await read()
        assert heights == []
        assert len(machine_of(validator).readers.waiting) < 10
        cut_off.clear()
    assert heights == [1] * 5


async def test_a_barrier_needs_a_running_validator():
    validator = alone(notary := Notary())
    with pytest.raises(NotReady):
        await validator.barrier()
    async with validator:
        assert await add(validator, notary, b"one") == await validator.barrier()
    with pytest.raises(NotReady):
        await validator.barrier()


async def test_a_barrier_without_a_quorum_ends_when_its_validator_stops():
    async def read(validator):
        with pytest.raises(NotReady):
            await validator.barrier()

    async with LocalChain([Notary(), Notary()]) as chain, anyio.create_task_group() as tasks:
        await chain.stop(1)
        tasks.start_soon(read, validator := chain.validators[0])
        await until(lambda: machine_of(validator).barriers.rounds)
        await chain.stop(0)


@pytest.mark.slow
@pytest.mark.parametrize("anyio_backend", ["asyncio"])  # it waits for a long tick
async def test_a_full_node_with_the_default_transport_dials_enough_validators(tmp_path):
    keys = [signing_key(number) for number in range(1, 9)]
    genesis, seeds = Genesis("seven", {key.public_key: 1 for key in keys[:7]}), []
    async with AsyncExitStack() as stack:
        for number, key in enumerate(keys):
            listen = "127.0.0.1:0" if number < 7 else None
            access = {"listen": listen, "seeds": seeds[:1], "allowed_peers": [keys[7].public_key]}
            config = ValidatorConfig(genesis, tmp_path / str(number), workers=0, leader_timeout_ms=60_000, **access)
            node = await stack.enter_async_context(Validator(config, key, AsyncNotary()))
            seeds.append(node.address)
        with anyio.fail_after(120):
            assert await node.barrier() == 0
