"""The guarantees of the interface `Storage`, for every implementation."""

import random
import subprocess
import sys

import pytest

from bftkit.chain.storage.files import FileStorage
from bftkit.chain.storage.interface import Storage
from bftkit.chain.storage.memory import MemoryStorage
from bftkit.chain.storage.wal.log import Log
from bftkit.errors import StorageError, StorageLocked
from bftkit.testing.faults.disk import SimulatedDisk

IDENTITY = bytes(32)


@pytest.fixture(params=["files", "memory", "simulated"])
def storage(request, tmp_path) -> Storage:
    if request.param == "memory":
        return MemoryStorage()
    if request.param == "simulated":
        return SimulatedDisk(random.Random(1))
    return FileStorage(tmp_path / "deep" / "root")


def test_appends_read_back(storage):
    file = storage.open_append("file")
    file.write((b"one", memoryview(b"two"), b""))
    file.write(())
    file.sync()
    again = storage.open_append("file")
    again.write((b"three",))
    assert storage.size("file") == 11
    assert storage.read("file", 0, 100) == b"onetwothree"
    assert storage.read("file", 3, 3) == b"two"
    assert storage.read("file", 11, 1) == storage.read("file", 99, 1) == b""
    again.truncate(4)
    again.write((b"!",))
    assert storage.read("file", 0, 100) == b"onet!"
    file.close()
    file.close()
    with pytest.raises(StorageError, match="closed"):
        file.write((b"x",))
    again.close()


def test_many_buffers_go_in_one_call(storage):
    buffers = [b"%d" % number for number in range(5000)]
    file = storage.open_append("file")
    file.write(buffers)
    file.close()
    assert storage.read("file", 0, 1 << 20) == b"".join(buffers)


def test_names(storage):
    storage.make_directory("d")
    storage.make_directory("d")
    for name in ("b", "a"):
        storage.open_append(f"d/{name}").close()
    assert storage.list("d") == ["a", "b"]
    assert "d" in storage.list("")
    storage.rename("d/b", "d/a")
    storage.sync_directory("d")
    assert storage.list("d") == ["a"]
    assert storage.exists("d/a")
    storage.remove("d/a")
    assert not storage.exists("d/a")


@pytest.mark.parametrize(
    "call",
    [
        lambda storage: storage.read("missing", 0, 1),
        lambda storage: storage.size("missing"),
        lambda storage: storage.remove("missing"),
        lambda storage: storage.rename("missing", "other"),
        lambda storage: storage.list("missing"),
        lambda storage: storage.open_append("missing/file"),
        lambda storage: storage.make_directory("missing/deeper"),
        lambda storage: storage.lock("missing/lock"),
    ],
)
def test_a_missing_file_or_directory_is_a_storage_error(storage, call):
    with pytest.raises(StorageError, match="missing"):
        call(storage)


def test_a_lock_is_exclusive_until_released(storage):
    lock = storage.lock("lock")
    with pytest.raises(StorageLocked):
        storage.lock("lock")
    lock.release()
    lock.release()
    storage.lock("lock").release()


def test_random_bytes_differ(storage):
    assert len(storage.random_bytes(16)) == 16
    assert storage.random_bytes(16) != storage.random_bytes(16)


def test_a_directory_lists_its_own_names(storage):
    storage.make_directory("d")
    storage.make_directory("d/e")
    for path in ("top", "d/b", "d/a", "d/e/inside", "dx"):
        storage.open_append(path).close()
    assert storage.list("d") == ["a", "b", "e"]
    assert {"d", "dx", "top"} <= set(storage.list(""))
    assert storage.list("d/e") == ["inside"]
    assert [storage.exists(path) for path in ("", "d", "d/a", "a", "d/e/b")] == [True, True, True, False, False]


def test_an_open_file_keeps_its_content_under_another_name(storage):
    old = storage.open_append("old")
    old.write((b"old",))
    file = storage.open_append("new")
    file.write((b"new",))
    storage.rename("new", "old")
    assert storage.read("old", 0, 9) == b"new"
    assert not storage.exists("new")
    file.write((b"er",))
    assert storage.read("old", 0, 9) == b"newer"
    storage.remove("old")
    assert not storage.exists("old")
    old.close()
    file.close()


def test_a_new_file_under_an_old_name_is_empty(storage):
    with_content = storage.open_append("file")
    with_content.write((bytes(200_000),))
    with_content.close()
    storage.remove("file")
    file = storage.open_append("file")
    assert storage.size("file") == 0
    file.write((b"x",))
    assert storage.read("file", 0, 9) == b"x"
    file.close()


def test_any_part_of_a_long_file_can_be_read_and_cut(storage):
    """Reads and cuts meet every border between writes, and any that an implementation has of its own."""
    chance = random.Random(5)
    expected = bytearray()
    file = storage.open_append("file")
    for _ in range(30):
        buffers = [chance.randbytes(chance.choice((1, 100, 5_000, 65_536, 90_000))) for _ in range(3)]
        file.write(buffers)
        expected += b"".join(buffers)
        if chance.random() < 0.3:
            size = min(len(expected), chance.choice((65_536, 1 << 40, chance.randrange(len(expected)))))
            file.truncate(size)
            del expected[size:]
        assert storage.size("file") == len(expected)
        for _ in range(5):
            offset, length = chance.randrange(len(expected) + 2), chance.choice((0, 1, 72, 65_536, 200_000))
            assert storage.read("file", offset, length) == expected[offset : offset + length]
    file.close()


def test_a_log_survives_a_restart(storage):
    with Log.open(storage, "log", IDENTITY, segment_bytes=100) as log:
        for number in range(20):
            log.append(2, 0, b"%d" % number)
            log.flush_and_sync()
        log.trim(15)
        with pytest.raises(StorageLocked):
            Log.open(storage, "log", IDENTITY)
    with Log.open(storage, "log", IDENTITY) as log:
        assert [record.payload for record in log.records()][-6:] == [b"14", b"15", b"16", b"17", b"18", b"19"]


WRITER = """
import sys
from bftkit.chain.storage.files import FileStorage
from bftkit.chain.storage.wal.log import Log

log = Log.open(FileStorage(sys.argv[1]), "log", bytes(32), segment_bytes=100_000)
while True:
    log.append(1, 1, b"%d," % log.next_index * (log.next_index * 37 % 1000))
    print(log.flush_and_sync(), flush=True)
"""


def test_synced_records_survive_a_kill(tmp_path):
    """A process prints the durable index after each sync, and is killed: all records up to it are there."""
    written = 0
    for lines in (40, 55):
        command = [sys.executable, "-c", WRITER, str(tmp_path)]
        with subprocess.Popen(command, stdout=subprocess.PIPE) as process:
            assert process.stdout is not None
            told = [int(process.stdout.readline()) for _ in range(lines)]
            process.kill()
            told += [int(line) for line in process.stdout.read().splitlines(keepends=True) if line.endswith(b"\n")]
        with Log.open(FileStorage(tmp_path), "log", IDENTITY) as log:
            payloads = [record.payload for record in log.records()]
        assert told == list(range(written + 1, told[-1] + 1))
        assert len(payloads) >= told[-1]
        assert payloads == [b"%d," % index * (index * 37 % 1000) for index in range(1, len(payloads) + 1)]
        written = len(payloads)
