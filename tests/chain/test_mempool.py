"""The mempool, the workers and state sync, as an application uses them."""

import io
import os
import sys
from contextlib import suppress
from functools import partial
from hashlib import sha256

import anyio
import msgspec
import psutil
import pytest
from prometheus_client import CollectorRegistry

from benchmarks.bank import Bank, check, transfer, verifications
from bftkit import ConfigurationError, NotReady, Overloaded, SigningKey, TransactionRejected
from bftkit.chain import Executed, Mempool, StateSync, Validator, ValidatorConfig, read_config, write_genesis
from bftkit.chain.storage.memory import MemoryStorage
from bftkit.testing import LocalChain
from tests.chain.inside import workers_of
from tests.chain.joining import join
from tests.chain.test_operation import add, until
from tests.chain.test_validator import GENESIS, KEY, NoPeers, Notary

pytestmark = pytest.mark.anyio

ALICE = SigningKey(b"a" * 32)


def alone(application, mempool=None, **config) -> Validator:
    settings = ValidatorConfig(GENESIS, MemoryStorage(), **{"workers": 0, **config})
    return Validator(settings, KEY, application, transport=NoPeers(), mempool=mempool)


@pytest.mark.parametrize("anyio_backend", ["asyncio"])
async def test_a_thousand_sequence_numbers_from_a_full_node_succeed_and_are_verified_once_on_each_node(anyio_backend):
    banks, transfers = [Bank(most=300) for _ in range(3)], [transfer(ALICE, number) for number in range(1_000)]
    verifications.clear()
    async with LocalChain(banks, [1, 1, 0], mempools=[bank.mempool for bank in banks]) as chain:
        receipts = [await banks[2].mempool.submit(each) for each in transfers]
        heights = [await receipt.finalized() for receipt in receipts]
        await chain.wait_for_height(heights[-1])
    assert heights == sorted(heights)
    assert [bank.sequences for bank in banks] == [{ALICE.public_key: 1_000}] * 3
    assert verifications["here"] == 3 * 1_000


async def test_a_submitter_learns_what_has_become_of_its_transaction():
    bank = Bank()
    async with alone(bank, bank.mempool) as validator:
        waiting = await bank.mempool.submit(transfer(ALICE, 2))
        await waiting.admitted()
        assert await bank.mempool.submit(transfer(ALICE, 2)) is waiting
        assert await (await bank.mempool.submit(transfer(ALICE, 0))).finalized() == 1
        assert await (await bank.mempool.submit(transfer(ALICE, 0))).finalized() == 1
        for transaction, reason in ((transfer(ALICE, 0, 9), "has been used"), (bytes(112), "BadSignatureError")):
            with pytest.raises(TransactionRejected, match=reason):
                await (await bank.mempool.submit(transaction)).admitted()
        with pytest.raises(TransactionRejected, match="transaction 1 is invalid"):
            await bank.mempool.check([transfer(ALICE, 5), b"junk"])
        better = await bank.mempool.submit(transfer(ALICE, 2, fee=2))
        with pytest.raises(TransactionRejected, match="has replaced it"):
            await waiting.finalized()
        assert validator.status().mempool_transactions == 1
    for stopped in (better.finalized, partial(bank.mempool.submit, b"late")):
        with pytest.raises(NotReady):
            await stopped()


async def test_a_full_pool_tells_a_submitter_to_try_later():
    notary = Notary()
    notary.propose = lambda context: None
    mempool = Mempool(bytes, split=bytes.splitlines, max_bytes=1 << 16, evicts=False)
    async with alone(notary, mempool):
        with pytest.raises(Overloaded, match="try later"):
            await admit_each(mempool, [b"%d" % number for number in range(100)])


async def admit_each(mempool, transactions) -> None:
    for each in transactions:
        await (await mempool.submit(each)).admitted()


async def test_transactions_are_admitted_together_and_listed():
    calls = []

    async def admit_many(values):
        calls.append(values)
        return [TransactionRejected("it is lower case") if value.islower() else None for value in values]

    idle, mempool = Notary(), Mempool(bytes, split=bytes.split, admit_many=admit_many)
    idle.propose = lambda context: None
    async with alone(idle, mempool):
        first, refused, last = [await mempool.submit(each) for each in (b"B", b"a", b"C")]
        await first.admitted(), await last.admitted()
        with pytest.raises(TransactionRejected, match="it is lower case"):
            await refused.admitted()
        assert (calls, mempool.pending()) == ([[b"B", b"a", b"C"]], [b"B", b"C"])
    with pytest.raises(ConfigurationError, match="excludes admit"):
        Mempool(bytes, print, split=bytes.split, admit_many=admit_many)


class Plain(Notary):
    """A synchronous application, which uses the workers from its thread."""

    def __init__(self, admit=None, split=bytes.split) -> None:
        super().__init__()
        self.mempool = Mempool(bytes.upper, admit, split=split)

    def propose(self, context):
        return b" ".join(context.transactions) or None

    def validate(self, block, pending):
        return anyio.from_thread.run(self.mempool.check, block.payload.split()) == block.payload.upper().split()


@pytest.mark.parametrize("admit", [None, lambda checked: None])
async def test_a_synchronous_application(admit):
    plain = Plain(admit)
    async with alone(plain, plain.mempool):
        assert await (await plain.mempool.submit(b"one")).finalized() == 1


async def number(checked):
    return None if int(checked) else "zero"


async def numbers(checked):
    return [await number(each) for each in checked]


@pytest.mark.parametrize(
    "checks", [{"admit": lambda checked: None if int(checked) else "zero"}, {"admit": number}, {"admit_many": numbers}]
)
async def test_a_fault_of_the_stateful_check_refuses_only_its_transaction(checks, caplog):
    plain = Plain()
    plain.mempool = Mempool(bytes.upper, split=bytes.split, **checks)
    async with alone(plain, plain.mempool):
        first, word, zero, last = [await plain.mempool.submit(each) for each in (b"1", b"one", b"0", b"2")]
        for receipt, message in ((word, "admit raised ValueError"), (zero, "Admission or None, not 'zero'")):
            with pytest.raises(TransactionRejected, match=message):
                await receipt.admitted()
        assert await first.finalized() <= await last.finalized()
    assert "admit raised ValueError" in caplog.text


async def test_a_fault_of_split_for_one_transaction_costs_no_other(caplog):
    plain = Plain(split=lambda payload: [b"%d" % int(each) for each in payload.split()])
    async with alone(plain, plain.mempool):
        receipts = [await plain.mempool.submit(each) for each in (b"one", b"2")]
        assert await receipts[1].finalized() == 1
    assert "split must return the transactions as bytes: ValueError" in caplog.text


async def test_an_exception_of_propose_that_cannot_be_printed_costs_no_other_transaction(caplog):
    plain, propose = Plain(), Plain().propose
    plain.propose = lambda context: {0: 0}[1 << 20_000] if b"huge" in context.transactions else propose(context)
    async with alone(plain, plain.mempool):
        receipts = [await plain.mempool.submit(each) for each in (b"huge", b"one")]
        assert await receipts[1].finalized() == 1
    assert "propose raised KeyError at height 1" in caplog.text


class Removing(Plain):
    """Removes what starts with "bad" in `propose`."""

    def propose(self, context):
        self.mempool.remove([each for each in context.transactions if each.startswith(b"bad")], "it is bad")
        return b" ".join(each for each in context.transactions if not each.startswith(b"bad")) or None


class AwaitedRemoving(Removing):
    async def propose(self, context):
        return super().propose(context)


@pytest.mark.parametrize("kind", [Removing, AwaitedRemoving])
async def test_the_application_removes_a_transaction_from_its_thread_or_the_event_loop(kind):
    async with alone(application := kind(), mempool := application.mempool):
        bad, good = [await mempool.submit(each) for each in (b"bad", b"good")]
        with pytest.raises(TransactionRejected, match="it is bad"):
            await bad.finalized()
        assert (await good.finalized(), mempool.pending()) == (1, [])
        for message, *wrong in (("a list of transactions, not one bytes", b"bad"), ("the reason", [b"bad"], "")):
            with pytest.raises(TypeError, match=message):
                mempool.remove(*wrong)


class Refusing(Plain):
    """Names what starts with "bad" in `propose`."""

    def propose(self, context):
        for each in context.transactions:
            if each.startswith(b"bad"):
                context.refuse(each, "it is bad")
        self.context = context
        return b" ".join(each for each in context.transactions if each not in context.refused) or None


async def test_propose_refuses_a_transaction_by_name():
    async with alone(application := Refusing(), mempool := application.mempool):
        bad, good = [await mempool.submit(each) for each in (b"bad", b"good")]
        with pytest.raises(TransactionRejected, match="it is bad"):
            await bad.finalized()
        assert (await good.finalized(), mempool.pending()) == (1, [])
    for message, *wrong in (("must be bytes, not list", [b"bad"], "it is bad"), ("the reason", b"bad", "")):
        with pytest.raises(TypeError, match=message):
            application.context.refuse(*wrong)


class Builder(Notary):
    """Leaves out what starts with "fails", and adds bytes of its own."""

    def __init__(self, own: bytes) -> None:
        super().__init__()
        self.own, self.mempool = own, Mempool(bytes, split=lambda payload: msgspec.msgpack.decode(payload)[1:])

    async def propose(self, context):
        working = [each for each in context.transactions if not each.startswith(b"fails")]
        return msgspec.msgpack.encode([self.own, *working]) if working else None


@pytest.mark.slow
@pytest.mark.parametrize("anyio_backend", ["asyncio"])
async def test_two_large_omitted_transactions_starve_no_others(anyio_backend):
    builders = [Builder(b"") for _ in range(4)]
    mempools = [each.mempool for each in builders]
    async with LocalChain(builders, mempools=mempools, empty_block_interval_ms=0, block_interval_ms=50) as chain:
        for number in range(2):
            await mempools[number].submit((b"fails %d" % number).ljust(2**19 - 20))
        await until(lambda: all(len(each.pending()) == 2 for each in mempools))
        receipts = [await mempools[number % 4].submit((b"valid %d" % number).ljust(100)) for number in range(10)]
        height = chain.validators[0].status().height
        assert max([await each.finalized() for each in receipts]) <= height + 40


@pytest.mark.parametrize("anyio_backend", ["asyncio"])
async def test_an_application_that_forgets_its_own_bytes_gets_a_warning_and_smaller_blocks(anyio_backend, caplog):
    builders = [Builder(b"x" * 400) for _ in range(4)]
    async with LocalChain(builders, mempools=[each.mempool for each in builders], max_payload_bytes=4_096):
        for receipt in [await builders[0].mempool.submit(b"%0100d" % number) for number in range(100)]:
            await receipt.finalized()
    assert "but max_payload_bytes is 4,096" in caplog.text


async def test_a_verdict_depends_neither_on_the_callers_stack_nor_on_the_kind_of_failure():
    def nest(depth):
        return nest(depth - 1) if depth else "deep"

    def strict(transaction):
        with suppress(RecursionError):
            return nest(int(transaction)) if transaction.isdigit() else bytes(1 << 60)
        return False

    async def verdict(transaction, depth=200):
        return await (verdict(transaction, depth - 1) if depth else mempool.check([transaction]))

    async with alone(Plain(), mempool := Mempool(strict, split=bytes.split)):
        assert await verdict(b"%d" % (sys.getrecursionlimit() - 100)) == ["deep"]
        for transaction, reason in ((b"1000000", "returned False"), (b"huge", "MemoryError")):
            with pytest.raises(TransactionRejected, match=reason):
                await verdict(transaction)


async def test_a_mempool_serves_one_validator_at_a_time():
    bank = Bank()
    async with alone(bank, bank.mempool):
        with pytest.raises(ConfigurationError, match="of its own"):
            async with alone(bank, bank.mempool):
                pass


@pytest.mark.processes
async def test_workers_check_transactions_and_one_that_dies_loses_none():
    bank, sequences = Bank(), iter(range(1 << 30))
    before = set(psutil.Process().children())
    async with alone(bank, bank.mempool, workers=2) as validator:

        async def pay() -> list:
            return [await bank.mempool.submit(transfer(ALICE, next(sequences))) for _ in range(200)]

        await (await pay())[-1].finalized()
        await until(lambda: len(workers_of(validator).ready) == 2)
        verifications.clear()
        while verifications["here"] >= bank.total - 200:  # until the workers have checked some
            await (await pay())[-1].finalized()
        receipts = await pay()
        await anyio.lowlevel.checkpoint()
        for process in set(psutil.Process().children()) - before:
            process.kill()
        await receipts[-1].finalized()
        assert await validator.map(check, [transfer(ALICE, 7)] * 50) == [(ALICE.public_key, 7, 1)] * 50
    assert bank.total == next(sequences)


async def test_a_plain_validate_can_use_the_workers():
    class Checking(Notary):
        def validate(self, block, pending):
            results.append(anyio.from_thread.run(validator.map, len, block.payload.split()))
            return True

    notary, results = Checking(), []
    async with (validator := alone(notary)):
        await add(validator, notary, b"one three")
    assert results[0] == [3, 5]


async def test_the_metrics_show_the_pool():
    bank, registry, waiting = Bank(), CollectorRegistry(), transfer(ALICE, 1)
    async with alone(bank, bank.mempool) as validator:
        validator.export_metrics(registry)
        await (await bank.mempool.submit(waiting)).admitted()
        names = "mempool_transactions", "mempool_bytes", "dropped_messages_total"
        values = [registry.get_sample_value(f"bftkit_chain_{name}", {"chain_id": GENESIS.chain_id}) for name in names]
    assert values == [1, 2 * len(waiting) + 1_024, 0]


# --- State sync -----------------------------------------------------------------------------------------------------


class Archive:
    """A state of three chunks that never changes, with a snapshot at height 2."""

    def __init__(self, state: bytes = b"") -> None:
        self.state, self.height, self.files = state, 0, list[io.BytesIO]()

    def tip(self):
        return self.height

    def propose(self, context):
        return b"tick" if context.height < 5 else None

    def validate(self, block, pending):
        return True

    def execute(self, block):
        return Executed(block.height, sha256(self.state).digest(), retain_height=min(block.height, 2))

    def commit(self, block, certificate):
        self.height = block.height

    def export(self, highest):
        self.files.append(io.BytesIO(self.state))
        return 2, self.files[-1]

    def restore(self, height, file):
        assert file.seek(-5, io.SEEK_END) > 0 == file.seek(0)
        self.state, self.height = file.read(), height
        return Executed(height, sha256(self.state).digest())


@pytest.mark.network
async def test_a_node_joins_a_pruned_chain_with_the_settings_in_its_file(tmp_path):
    old, new = Archive(os.urandom((2 << 20) + 5)), Archive()
    config = ValidatorConfig(GENESIS, tmp_path / "old", listen="127.0.0.1:0", public=True, leader_timeout_ms=100)
    async with Validator(config, KEY, old) as source:
        write_genesis(GENESIS, tmp_path / "genesis.toml")
        (tmp_path / "node.toml").write_text(
            f'seeds = ["{source.address}"]\nleader_timeout_ms = 100\n[state_sync]\ntrusted_height = 2\n'
            f'trusted_hash = "{(await source.block(2))[0].hash.hex()}"\ntrust_period_s = 3600\nmax_bytes = 3_000_000'
        )
        async with Validator(read_config(tmp_path / "node.toml"), ALICE, new) as validator:
            await validator.wait_for_height(4)
            assert (validator.status().first_block, new.state) == (3, old.state)
    assert all(file.closed for file in old.files)


def test_state_sync_needs_an_application_that_restores():
    with pytest.raises(ConfigurationError, match="method `restore`"):
        alone(Notary(), state_sync=StateSync(1, bytes(32), trust_period_s=1, max_bytes=1))


@pytest.mark.slow
@pytest.mark.network
@pytest.mark.processes
@pytest.mark.parametrize("anyio_backend", ["asyncio"])
@pytest.mark.parametrize("megabytes", [30, pytest.param(200, marks=pytest.mark.slow)])
async def test_a_process_joins_despite_a_hot_swap_a_liar_and_a_kill(anyio_backend, tmp_path, megabytes):
    assert (await join(tmp_path, megabytes))["resumed"]["last"][1] == "hotstuff"
