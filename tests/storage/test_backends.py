"""The storage backends that a node may be configured with."""

import sys

import pytest

from bftkit.errors import ConfigurationError
from bftkit.storage.backends import KINDS, kind_problem, open_storage
from bftkit.storage.files import FileStorage
from bftkit.storage.wal.log import Log


def test_files_are_files(tmp_path):
    assert isinstance(open_storage("files", tmp_path), FileStorage)


def test_the_error_about_a_missing_module_names_the_extra(tmp_path, monkeypatch):
    monkeypatch.setitem(sys.modules, "lmdb", None)
    assert [kind for kind in KINDS if kind_problem(kind) is None] == ["files"]
    with pytest.raises(ConfigurationError, match=r"install 'bftkit\[lmdb\]'"):
        open_storage("lmdb", tmp_path)


@pytest.mark.parametrize("kind", KINDS)
def test_a_folder_cannot_be_opened_with_another_backend(kind, tmp_path):
    Log.open(open_storage(kind, tmp_path), "log", bytes(32)).close()
    Log.open(open_storage(kind, tmp_path), "log", bytes(32)).close()
    for other in KINDS:
        if other != kind:
            with pytest.raises(ConfigurationError, match=f"written with the storage {kind}"):
                open_storage(other, tmp_path)


@pytest.mark.parametrize("kind", KINDS)
def test_a_folder_that_the_removed_sqlite_backend_has_written_is_refused(kind, tmp_path):
    """A new log beside it would be one without the votes that the node has cast."""
    (tmp_path / "storage.sqlite").touch()
    with pytest.raises(ConfigurationError, match="written with the storage sqlite"):
        open_storage(kind, tmp_path)
