"""A member that has run meets an empty data folder."""

from pathlib import Path
from tempfile import TemporaryDirectory

import pytest

from bftkit.admin.testnet import NewCluster, write_testnet
from bftkit.errors import ConfigurationError
from bftkit.node.from_files import node_parts
from bftkit.node.safety.first_start import open_log


def start_on_an_empty_volume() -> str | None:
    with TemporaryDirectory() as folder, pytest.MonkeyPatch.context() as patch:
        write_testnet(Path(folder), NewCluster())
        patch.setenv("BFTKIT_NODE__HAS_RUN", "true")
        parts = node_parts(Path(folder) / "n0")
        try:
            open_log(parts.storage, "log", bytes(32), parts.first_start).close()
        except ConfigurationError as error:
            assert "has run before" in str(error)
            return None
    return "it has begun a second log"
