"""The storage in plain files: what it guarantees beyond `test_interface.py`."""

import os
import subprocess
import sys
from pathlib import Path

import pytest

from bftkit.chain.storage.files import FileStorage
from bftkit.errors import StorageError, StorageFull, StorageLocked
from tests.platforms.support import patch_sync


@pytest.fixture
def files(tmp_path):
    return FileStorage(tmp_path / "deep" / "root")


@pytest.mark.parametrize("path", ["/etc/passwd", "../outside", "a/../../b", "nul\0"])
def test_no_path_leaves_the_root(files, path):
    with pytest.raises(StorageError, match="invalid storage path"):
        files.read(path, 0, 1)


def test_only_the_owner_can_read(files):
    old = os.umask(0)
    try:
        files.make_directory("d")
        files.open_append("d/file").close()
        files.lock("d/lock").release()
    finally:
        os.umask(old)
    modes = {name: Path(files.root, name).stat().st_mode & 0o777 for name in ("d", "d/file", "d/lock")}
    assert modes == {"d": 0o700, "d/file": 0o600, "d/lock": 0o600}
    assert Path(files.root).stat().st_mode & 0o077 == 0


def test_symbolic_links_are_not_followed(files, tmp_path):
    (tmp_path / "target").write_bytes(b"secret")
    Path(files.root, "link").symlink_to(tmp_path / "target")
    with pytest.raises(StorageError):
        files.read("link", 0, 10)
    with pytest.raises(StorageError):
        files.open_append("link")


def test_a_lock_holds_against_another_process_and_ends_with_it(files):
    program = (
        "import sys; from bftkit.chain.storage.files import FileStorage\n"
        "lock = FileStorage(sys.argv[1]).lock('lock'); print('locked', flush=True); sys.stdin.read()"
    )
    command = [sys.executable, "-c", program, files.root]
    with subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE) as process:
        assert process.stdout is not None
        assert process.stdout.readline() == b"locked\n"
        with pytest.raises(StorageLocked, match="locked by another node") as refused:
            files.lock("lock")
        assert refused.value.__suppress_context__, "one traceback is enough"
        process.kill()
        process.wait()
    files.lock("lock").release()


def test_a_failed_sync_poisons_the_file(files, monkeypatch):
    file = files.open_append("file")
    file.write((b"x",))

    def broken(descriptor):
        raise OSError(5, "Input/output error")

    patch_sync(monkeypatch, broken)
    with pytest.raises(StorageError, match="errno 5"):
        file.sync()
    monkeypatch.undo()
    for call in (file.sync, lambda: file.write((b"y",)), lambda: file.truncate(0), lambda: files.open_append("file")):
        with pytest.raises(StorageError, match="earlier sync"):
            call()
    file.close()
    files.open_append("fresh").close()
    files.rename("fresh", "file")
    files.open_append("file").close()


@pytest.mark.parametrize("replaced", [False, True])
def test_a_removed_or_replaced_file_cannot_be_synced(files, replaced):
    """The system would accept more writes, and they would be lost at the next restart."""
    file = files.open_append("log")
    file.write((b"one",))
    file.sync()
    files.remove("log")
    if replaced:
        files.open_append("log").close()
    for _ in range(2):
        with pytest.raises(StorageError, match=r"was replaced|No such file|earlier sync"):
            file.sync()


def test_a_full_disk_during_a_sync_poisons_the_file(files, monkeypatch):
    """The system may have dropped the pages: it is not the harmless `StorageFull`."""
    file = files.open_append("file")

    def full(descriptor):
        raise OSError(28, "No space left on device")

    patch_sync(monkeypatch, full)
    with pytest.raises(StorageError) as caught:
        file.sync()
    assert not isinstance(caught.value, StorageFull)
    file.close()


@pytest.mark.skipif(not Path("/dev/full").exists(), reason="needs the device that is always full")
def test_a_full_device_is_storage_full(tmp_path):
    storage = FileStorage("/dev")
    file = storage.open_append("full")
    with pytest.raises(StorageFull, match="No space left"):
        file.write((b"x",))
    file.close()


def test_partial_writes_are_completed(files, monkeypatch):
    """The system may take fewer bytes than it was given, at any boundary."""
    real = os.writev
    monkeypatch.setattr(os, "writev", lambda descriptor, group: real(descriptor, [b"".join(group)[:7]]))
    file = files.open_append("file")
    buffers = [b"", b"abc", b"defghij", b"k", memoryview(b"lmnopqrstuvw"), b""]
    file.write(buffers)
    file.close()
    assert files.read("file", 0, 100) == b"abcdefghijklmnopqrstuvw"
    assert files.read("file", 0, 0) == b""
