"""However a validator starts and ends, it releases its directory and its port, and loses nothing."""

import asyncio
import errno
import os
import shutil
import signal
import socket
import subprocess
import sys
import threading
from contextlib import suppress
from itertools import count
from random import Random

import anyio
import pytest

from bftkit import BftkitError, ConfigurationError, SigningKey, StorageError
from bftkit.chain import MemoryStorage, Validator, ValidatorConfig, verify_headers
from bftkit.chain.storage.store import ChainStore
from bftkit.testing.faults.disk import SimulatedDisk
from bftkit.testing.faults.disk_files import CrashMode, SimulatedCrash
from tests.chain.test_operation import add, until
from tests.chain.test_validator import GENESIS, KEY, NoPeers, Notary, alone
from tests.ports import base_port

pytestmark = [pytest.mark.anyio, pytest.mark.usefixtures("brief_inquiry")]


def listening(notary, place, port) -> Validator:
    return Validator(ValidatorConfig(GENESIS, place, listen=f"127.0.0.1:{port}", public=True), KEY, notary)


async def continues(validator: Validator, notary: Notary) -> None:
    """Run a validator for one more payload, and check the whole chain that the application has seen."""
    async with validator:
        await add(validator, notary, b"last")
    verify_headers(GENESIS, [(block.header, certificate) for block, certificate in notary.final])
    assert [block.height for block, _ in notary.final] == list(range(1, len(notary.final) + 1))


# --- Cancellation and errors -----------------------------------------------------------------------------------------


async def test_a_cancelled_validator_releases_its_directory_and_its_port(tmp_path):
    notary, port = Notary(), base_port()
    with anyio.CancelScope() as scope:
        async with listening(notary, tmp_path, port) as validator:
            await add(validator, notary, b"one")
            scope.cancel()
            await anyio.sleep_forever()
    await continues(listening(notary, tmp_path, port), notary)


class SlowDisk(MemoryStorage):
    """A storage that blocks while the validator opens it, after the validator has taken the lock."""

    def __init__(self) -> None:
        super().__init__()
        self.is_opening, self.may_open = threading.Event(), threading.Event()

    def open_database(self, path):
        self.is_opening.set()
        self.may_open.wait()
        return super().open_database(path)


async def run_forever(validator: Validator) -> None:
    async with validator:
        await anyio.sleep_forever()


async def test_a_validator_that_is_cancelled_while_it_opens_its_disk_closes_the_disk():
    disk, notary = SlowDisk(), Notary()
    async with anyio.create_task_group() as tasks:
        tasks.start_soon(run_forever, alone(notary, disk))
        await until(disk.is_opening.is_set)
        tasks.cancel_scope.cancel()
        disk.may_open.set()
    await continues(alone(notary, disk), notary)


@pytest.mark.parametrize("anyio_backend", ["asyncio"])
async def test_the_same_holds_for_a_cancellation_by_asyncio_which_disregards_shields(anyio_backend):
    disk, notary = SlowDisk(), Notary()
    task = asyncio.create_task(run_forever(alone(notary, disk)))
    await until(disk.is_opening.is_set)
    task.cancel()
    await anyio.wait_all_tasks_blocked()
    disk.may_open.set()
    with pytest.raises(asyncio.CancelledError):
        await task
    await continues(alone(notary, disk), notary)


async def test_a_port_in_use_is_an_error_that_leaves_the_directory_unlocked(tmp_path):
    notary = Notary()
    with socket.create_server(("127.0.0.1", 0)) as other, pytest.raises(ConfigurationError, match="cannot listen"):
        await run_forever(listening(notary, tmp_path, other.getsockname()[1]))
    await continues(listening(notary, tmp_path, 0), notary)


async def test_an_error_of_the_transport_stops_the_validator_and_is_raised():
    class Broken(NoPeers):
        async def receive(self):
            raise OSError("the network is gone")

    disk, notary = MemoryStorage(), Notary()
    with pytest.raises((OSError, BftkitError), match="the network is gone"):
        await run_forever(alone(notary, disk, Broken()))
    await continues(alone(notary, disk), notary)


async def test_a_lack_of_file_descriptors_does_not_end_the_listener(monkeypatch, caplog):
    accept, errors = socket.socket.accept, [OSError(errno.EMFILE, "Too many open files")]

    def exhausted(listener):
        if errors:
            raise errors.pop()
        return accept(listener)

    monkeypatch.setattr(socket.socket, "accept", exhausted)
    async with listening(notary := Notary(), MemoryStorage(), 0) as validator:
        await add(validator, notary, b"one")
        config = ValidatorConfig(GENESIS, MemoryStorage(), seeds=(str(validator.address),))
        async with Validator(config, SigningKey.generate(), Notary()) as follower:
            await follower.wait_for_height(1)
    assert "Too many open files" in caplog.text


FORKING = """
import os, sys, anyio
from tests.chain.test_lifetime import Notary, listening

async def main():
    async with listening(Notary(), *sys.argv[1:]):
        if not os.fork():
            print(flush=True)
            sys.stdin.read()
            os._exit(0)
        await anyio.sleep_forever()

anyio.run(main)
"""


@pytest.mark.processes
@pytest.mark.skipif(not hasattr(os, "fork"), reason="Windows cannot fork")
@pytest.mark.parametrize("anyio_backend", ["asyncio"])
async def test_a_killed_validator_starts_again_while_its_forked_child_lives(tmp_path, anyio_backend, pytestconfig):
    notary, port = Notary(), base_port()
    command = [sys.executable, "-c", FORKING, tmp_path, port]
    # The child exits when its input is closed, at the end of this block.
    with subprocess.Popen(command, cwd=pytestconfig.rootpath, stdin=subprocess.PIPE, stdout=subprocess.PIPE) as parent:
        assert parent.stdout is not None and parent.stdout.readline()
        parent.send_signal(signal.SIGKILL)
        parent.wait()
        await continues(listening(notary, tmp_path, port), notary)


# --- The disk --------------------------------------------------------------------------------------------------------


async def test_a_directory_that_cannot_be_created_is_a_storage_error(tmp_path):
    (tmp_path / "file").touch()
    with pytest.raises(StorageError, match="cannot create"):
        await run_forever(alone(Notary(), tmp_path / "file/data"))


async def test_a_failed_sync_stops_the_validator_and_loses_nothing():
    disk, notary = SimulatedDisk(Random(0)), Notary()
    with pytest.raises(StorageError, match="injected"):
        async with alone(notary, disk) as validator:
            await add(validator, notary, b"one")
            disk.fail("sync")
            await add(validator, notary, b"two")
    disk.crash(CrashMode.NOTHING)
    await continues(alone(notary, disk), notary)


@pytest.mark.parametrize("mode", list(CrashMode))
def test_a_crash_at_any_point_of_the_first_start_is_harmless(mode):
    for point in count():
        disk = SimulatedDisk(Random(point))
        disk.crash_after(point)
        with suppress(SimulatedCrash):
            ChainStore(disk, GENESIS, KEY.public_key).close()
            break
        disk.crash(mode)
        ChainStore(disk, GENESIS, KEY.public_key).close()
    assert point > 10


@pytest.mark.full
@pytest.mark.parametrize("anyio_backend", ["asyncio"])
async def test_a_flipped_bit_in_any_file_is_refused_or_does_no_harm(tmp_path, anyio_backend):
    original, random, refused = Notary(), Random(0), 0
    await continues(alone(original, tmp_path / "original"), original)
    names = sorted(path.relative_to(tmp_path / "original") for path in tmp_path.rglob("*") if path.is_file())
    for number, name in enumerate(names * 8):
        copy = shutil.copytree(tmp_path / "original", tmp_path / str(number))
        content = bytearray((copy / name).read_bytes())
        if not (places := [place for place, byte in enumerate(content) if byte]):
            continue
        content[random.choice(places)] ^= 1 << random.randrange(8)
        (copy / name).write_bytes(content)
        try:
            async with alone(rebuilt := Notary(), copy) as validator:
                await validator.wait_for_height(len(original.final))
        except StorageError:
            refused += 1
        assert rebuilt.final == original.final[: len(rebuilt.final)]
    assert refused
