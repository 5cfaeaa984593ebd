"""The storage in a database: what it does beside the promises of every storage."""

import os
from pathlib import Path

import pytest

from bftkit.errors import StorageError, StorageFull, UnsupportedFormat
from bftkit.storage.backends import open_storage
from bftkit.storage.key_value import MAX_NAME_BYTES
from bftkit.storage.wal.log import Log


@pytest.fixture
def storage(tmp_path):
    return open_storage("lmdb", tmp_path)


def limit_growth(storage, pages) -> None:
    """Let the database grow by so many pages and no further."""
    environment = storage.open_shared()._environment
    environment.set_mapsize((environment.info()["last_pgno"] + 1 + pages) * 4096)
    storage.release()


def test_a_full_database_loses_nothing_and_continues_when_there_is_space(storage):
    with Log.open(storage, "log", bytes(32)) as log:
        log.append(1, 1, b"before")
        log.flush_and_sync()
        limit_growth(storage, 20)
        log.append(1, 1, bytes(300_000))
        for _ in range(2):
            with pytest.raises(StorageFull):
                log.flush_and_sync()
        assert [record.payload for record in log.records()] == [b"before"]
        limit_growth(storage, 1000)
        assert log.flush_and_sync() == 2
    with Log.open(storage, "log", bytes(32)) as log:
        assert [len(record.payload) for record in log.records()] == [6, 300_000]


def test_no_call_succeeds_after_a_failure(storage):
    log = Log.open(storage, "log", bytes(32))
    log.append(1, 1, b"before")
    log.flush_and_sync()
    log.append(1, 1, b"after")
    with storage._held() as database:
        database._environment.close()
        with pytest.raises(StorageError, match="has failed"):
            log.flush_and_sync()
        with pytest.raises(StorageError, match="an earlier operation failed"):
            storage.read("log/mark.0", 0, 1)
    log.close()
    with Log.open(storage, "log", bytes(32)) as log:
        assert [record.payload for record in log.records()] == [b"before"]


def test_a_damaged_database_is_an_error_of_the_storage(storage, tmp_path):
    storage.open_append("file").close()
    database = tmp_path / "storage.lmdb"
    database.write_bytes(b"\xff" * database.stat().st_size)
    with pytest.raises(StorageError, match="has failed"):
        storage.read("file", 0, 1)


def test_a_file_that_was_removed_is_not_written(storage):
    file = storage.open_append("file")
    storage.remove("file")
    storage.open_append("file").close()
    for call in (lambda: file.write((b"x",)), file.sync, lambda: file.truncate(0)):
        with pytest.raises(StorageError, match="was removed"):
            call()
    file.close()
    assert storage.size("file") == 0


def test_only_files_are_opened_and_only_short_names_given(storage):
    storage.make_directory("d")
    with pytest.raises(StorageError, match="is a directory"):
        storage.open_append("d")
    for path in ("d/", "n" * (MAX_NAME_BYTES + 1), "nul\0", "../outside"):
        with pytest.raises(StorageError):
            storage.open_append(path)


def test_the_database_is_closed_when_nothing_of_it_is_open(storage, tmp_path):
    """Otherwise a node could not start again in the same process."""
    lock, file = storage.lock("lock"), storage.open_append("file")
    lock.release()
    file.write((b"x",))
    file.close()
    assert open_storage("lmdb", tmp_path).read("file", 0, 9) == b"x"
    assert storage.read("file", 0, 9) == b"x"


def test_only_the_owner_can_read(storage, tmp_path):
    old = os.umask(0)
    try:
        lock = storage.lock("lock")
        modes = {path.name: path.stat().st_mode & 0o777 for path in Path(tmp_path).iterdir()}
        lock.release()
    finally:
        os.umask(old)
    assert len(modes) > 1
    assert set(modes.values()) == {0o600}


def test_a_removed_database_fails_the_next_sync(storage, tmp_path):
    with Log.open(storage, "log", bytes(32)) as log:
        log.append(1, 1, b"before")
        log.flush_and_sync()
        for path in tmp_path.iterdir():
            path.unlink()
        log.append(1, 1, b"after")
        with pytest.raises(StorageError, match="is gone"):
            log.flush_and_sync()
        with pytest.raises(StorageError, match="is gone"):
            storage.list("log")


def test_the_layout_of_a_newer_version_is_refused(storage, tmp_path):
    storage.make_directory("log")
    with storage.writing() as change:
        assert change.get(b"v") == b"\0\1"
        change.put(b"v", b"\0\2")
    with pytest.raises(UnsupportedFormat, match="of the database, newer than the 1"):
        open_storage("lmdb", tmp_path).list("log")
