"""Files that people keep are written completely or not at all."""

import errno
import os
from pathlib import Path
from types import SimpleNamespace

import pytest

from bftkit.errors import ConfigurationError
from bftkit.plain_file import create_file, replace_file
from bftkit.platform import private_file_problem
from tests.platforms.support import patch_sync


def create_once(path) -> None:
    """Create a file where there is none, and see that it is whole, alone, and never replaced."""
    create_file(path, b"a", 0o600)
    assert (path.read_bytes(), path.stat().st_mode & 0o777) == (b"a", 0o600)
    with pytest.raises(ConfigurationError, match="already exists"):
        create_file(path, b"b", 0o600)
    assert path.read_bytes() == b"a"
    assert list(path.parent.iterdir()) == [path]


def test_a_new_file_gets_its_name_when_it_is_complete(tmp_path, monkeypatch):
    def full(*_) -> None:
        raise OSError(28, "No space left on device")

    path = tmp_path / "a.key"
    with monkeypatch.context() as patched, pytest.raises(ConfigurationError, match=r"cannot write .*a\.key: No spa"):
        patch_sync(patched, full)
        create_file(path, b"a", 0o600)
    assert list(tmp_path.iterdir()) == []
    create_once(path)


@pytest.mark.parametrize("number", [errno.EPERM, errno.ENOTSUP, errno.ENOSYS])
def test_a_new_file_needs_no_hard_links(number, tmp_path, monkeypatch):
    def refuse(*_, **__) -> None:
        raise OSError(number, os.strerror(number))

    monkeypatch.setattr(os, "link", refuse)
    path = tmp_path / "a.key"
    with monkeypatch.context() as patched, pytest.raises(ConfigurationError, match=r"cannot write .*a\.key"):
        patched.setattr(Path, "replace", refuse)
        create_file(path, b"a", 0o600)
    assert list(tmp_path.iterdir()) == []
    create_once(path)


def test_the_old_content_stays_until_the_new_one_is_complete(tmp_path, monkeypatch):
    path = tmp_path / "a.json"
    replace_file(path, b"old")
    assert path.read_text() == "old"

    def fail(*arguments) -> None:
        raise OSError(28, "No space left on device")

    path.chmod(0o640)
    replace_file(path, b"old")
    assert path.stat().st_mode & 0o777 == 0o640
    patch_sync(monkeypatch, fail)
    with pytest.raises(ConfigurationError, match=r"cannot write .*a\.json: .*No space left"):
        replace_file(path, b"new")
    assert path.read_text() == "old"
    assert list(tmp_path.iterdir()) == [path]


def test_a_link_and_a_pipe_are_written_to_and_not_replaced(tmp_path):
    link, pipe = tmp_path / "link.json", tmp_path / "pipe"
    link.symlink_to(tmp_path / "a.json")
    replace_file(link, b"1\n")
    assert (link.is_symlink(), (tmp_path / "a.json").read_text()) == (True, "1\n")
    os.mkfifo(pipe)
    reader = os.open(pipe, os.O_RDONLY | os.O_NONBLOCK)
    try:
        replace_file(pipe, b"2\n")
        assert os.read(reader, 10) == b"2\n"
    finally:
        os.close(reader)


@pytest.mark.parametrize(
    ("owner", "mode", "remedy"),
    [
        ("own", 0o600, None),
        ("own", 0o400, None),
        ("own", 0o440, None),
        ("own", 0o444, "chmod 600"),
        ("own", 0o640, "chmod 600"),
        ("own", 0o604, "chmod 600"),
        ("root", 0o440, None),
        ("root", 0o640, None),
        ("root", 0o660, "chmod 600"),
        ("root", 0o444, "chmod 600"),
        ("other", 0o600, "chown 1000"),
    ],
)
def test_a_secret_is_for_its_user_or_roots_and_for_the_group(monkeypatch, owner, mode, remedy):
    """As PostgreSQL decides it. Orchestrators mount keys that belong to root and that the process's group may read."""
    monkeypatch.setattr(os, "geteuid", lambda: 1000)
    status = SimpleNamespace(st_mode=0o100000 | mode, st_uid={"own": 1000, "root": 0, "other": 1001}[owner])
    problem = private_file_problem(Path("k"), status)
    assert (problem and problem[1]) == (remedy and f"{remedy} k")
