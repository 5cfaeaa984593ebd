"""Any key may run on a directory's blocks, but a validator never votes without the record of its signatures."""

import shutil
from contextlib import asynccontextmanager, closing, suppress
from copy import deepcopy
from dataclasses import replace
from itertools import count
from random import Random

import pytest

from bftkit import SigningKey, StorageError
from bftkit.chain import Genesis, Validator, ValidatorConfig
from bftkit.chain.formats.block import FinalBlock
from bftkit.chain.formats.records import LostLog
from bftkit.chain.network.memory import MemoryNetwork
from bftkit.chain.protocol import events
from bftkit.chain.storage.store import ChainStore
from bftkit.errors import LogLost, StorageLocked
from bftkit.testing.faults.disk import SimulatedDisk
from bftkit.testing.faults.disk_files import CrashMode, SimulatedCrash
from tests.chain.inside import copy_disk
from tests.chain.lone import LARGE_PAYLOAD_BYTES, Lone
from tests.chain.test_validator import Notary

STRANGER = 4
"""The number of the key without power."""


def opened(lone: Lone, number: int) -> ChainStore:
    """Stop the running node, and open its directory with a key."""
    lone.disk.crash()
    return ChainStore(lone.disk, lone.genesis, lone.keys[number], large_payload_bytes=LARGE_PAYLOAD_BYTES)


def remove_logs(lone: Lone) -> None:
    lone.disk.crash()
    logs = f"{lone.store.directory}/log"
    for name in lone.disk.list(logs):
        for file in lone.disk.list(f"{logs}/{name}"):
            lone.disk.remove(f"{logs}/{name}/{file}")
        lone.disk.sync_directory(f"{logs}/{name}")


def follow(lone: Lone, store: ChainStore, signers: tuple[int, ...]) -> None:
    """Let another node store the next block."""
    lone.machine.state = store.state
    block = lone.block(b"")
    final = FinalBlock(block, lone.certificate(block, signers))
    store.stage([events.Store((final,), store.state.after(final, lone.genesis))])
    store.flush()


@pytest.mark.parametrize("height", [0, 2])
def test_a_validator_without_its_log_abstains(height):
    lone = Lone()
    lone.grow(height)
    assert lone.accepts(lone.block())
    remove_logs(lone)
    opened(lone, STRANGER).close()
    assert opened(lone, 0).loss == "its log is missing"
    assert opened(lone, 0).live.lost == LostLog(None)


def test_an_indispensable_validator_does_not_start_without_its_log():
    lone = Lone((1, 1, 1))
    assert lone.accepts(lone.block())
    remove_logs(lone)
    for _ in range(2):
        with pytest.raises(LogLost, match="its log is missing"):
            opened(lone, 0)


@pytest.mark.parametrize("mode", list(CrashMode))
def test_no_crash_during_the_start_hides_that_the_log_was_missing(mode):
    for operations in count(1):
        lone = Lone()
        assert lone.accepts(lone.block())
        remove_logs(lone)
        lone.disk.crash_after(operations)
        with suppress(SimulatedCrash):
            ChainStore(lone.disk, lone.genesis, lone.keys[0])
            break
        lone.disk.crash(mode)
        assert opened(lone, 0).live.lost == LostLog(None)
    assert operations > 10


def test_a_validator_abstains_on_a_log_that_is_older_than_the_blocks():
    lone = Lone()
    set_back = copy_disk(lone.disk)
    block = lone.block()
    assert lone.accepts(block)
    lone.serve(block)
    set_back()
    assert opened(lone, 0).loss == "its log is older than its blocks"
    assert opened(lone, 0).live.lost == LostLog(None)


def test_a_validator_finds_its_record_after_another_key_has_run():
    lone = Lone()
    lone.restart(engine=lone.genesis.engine_choice)
    assert lone.accepts(lone.block(b"x" * LARGE_PAYLOAD_BYTES))
    record = list(lone.store.live)
    with closing(opened(lone, STRANGER)) as store:
        store.flush()
        assert list(store.live) == []
    try:
        assert list(opened(lone, 0).live) == record
    except StorageError as error:
        raise AssertionError("the record is lost") from error


def test_a_validator_does_not_start_on_a_copy_of_its_log_that_it_has_outrun():
    lone = Lone()
    assert lone.accepts(lone.block(b""))
    follow(lone, store := opened(lone, STRANGER), (0, 1, 2))  # this vote is in the log
    follow(lone, store, (1, 2, 3))
    assert opened(lone, 0).live.vote is not None
    follow(lone, opened(lone, STRANGER), (0, 1, 2))
    with pytest.raises(StorageError, match="is another node's directory"):
        opened(lone, 0)


def test_a_validator_starts_on_the_blocks_of_another_node_but_not_in_its_directory():
    lone = Lone()
    lone.grow(2)
    with pytest.raises(StorageError, match="is another node's directory"):
        opened(lone, 1)
    databases, lone.disk = lone.disk.databases, SimulatedDisk(Random(0))
    lone.disk.databases = databases
    assert opened(lone, 1).state.height == 2


def taken_over(blocks: int) -> Lone:
    """Return a directory in which a full node has stored further blocks, without votes of its former validator."""
    lone = Lone()
    lone.grow(2)
    store = opened(lone, STRANGER)
    for _ in range(lone.genesis.depth + blocks):
        follow(lone, store, (1, 2, 3))
    return lone


def test_a_validator_abstains_on_a_copy_of_its_former_blocks():
    lone = taken_over(1)
    databases, lone.disk = lone.disk.databases, SimulatedDisk(Random(0))
    lone.disk.databases = databases
    assert opened(lone, 0).live.lost == LostLog(None)


def test_a_validator_goes_on_with_its_log_after_another_node_has_added_blocks():
    assert opened(taken_over(2), 0).live.lost is None


@pytest.mark.parametrize("mode", list(CrashMode))
def test_a_key_needs_its_log_from_the_block_that_gives_it_power(mode):
    heights = set()
    for operations in range(8):
        lone = Lone()
        lone.changes[1] = dict.fromkeys(lone.keys, 1), None
        store = opened(lone, STRANGER)
        lone.disk.crash_after(operations)
        with suppress(SimulatedCrash):
            follow(lone, store, (1, 2, 3))
        lone.disk.crash(mode)
        heights.add(height := opened(lone, 0).state.height)
        remove_logs(lone)
        assert (opened(lone, STRANGER).loss is not None) == bool(height)
    assert heights == {0, 1}


def test_another_genesis_is_refused_with_any_key():
    lone = Lone()
    lone.genesis = replace(lone.genesis, term_ms=1)
    for number in (STRANGER, 0):
        with pytest.raises(StorageError, match="belongs to another genesis"):
            opened(lone, number)


def test_two_keys_cannot_run_in_one_directory():
    lone = Lone()
    with pytest.raises(StorageLocked):
        ChainStore(lone.disk, lone.genesis, lone.keys[STRANGER])


@pytest.mark.anyio
@pytest.mark.parametrize("left_out", [(), ("log",)], ids=["whole", "blocks"])
@pytest.mark.parametrize("source", ["validator", "full node"])
@pytest.mark.usefixtures("brief_inquiry")
async def test_a_new_node_continues_from_a_copy_and_becomes_a_validator(tmp_path, source, left_out):
    network, keys = MemoryNetwork(), {name: SigningKey.generate() for name in ("validator", "full node", "new")}
    genesis, notaries = Genesis("archive", {keys["validator"].public_key: 1}), {name: Notary() for name in keys}

    @asynccontextmanager
    async def node(name: str, *payloads: bytes):
        config, notary = ValidatorConfig(genesis, tmp_path / name, workers=0), notaries[name]
        notary.pool, notary.changes = list(payloads), {b"join": {"validators": {keys["new"].public_key: 1}}}
        with closing(network.connect(keys[name].public_key)) as transport:
            async with Validator(config, keys[name], notary, transport=transport) as validator:
                yield validator

    async with node("validator", b"small", bytes(300_000)), node("full node") as follower:
        await follower.wait_for_height(2)
    shutil.copytree(tmp_path / source, tmp_path / "new", ignore=shutil.ignore_patterns(*left_out))
    notaries["new"] = deepcopy(notaries[source])
    async with node("new", b"own") as new:
        assert (await new.block(2))[0].payload == bytes(300_000)
        async with node("validator", b"join"):
            assert (await new.block(4))[1].signers == (new.public_key,)
