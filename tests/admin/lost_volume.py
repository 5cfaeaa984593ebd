"""A member that has run meets an empty data directory."""

from pathlib import Path
from tempfile import TemporaryDirectory

import pytest

from bftkit.admin.deploy import bind_volume as binding
from bftkit.admin.testnet import NewCluster, write_testnet
from bftkit.errors import ConfigurationError
from bftkit.node.from_files import node_parts
from bftkit.node.safety.first_start import open_log


def start_on_an_empty_volume() -> str | None:
    with TemporaryDirectory() as directory, pytest.MonkeyPatch.context() as patch:
        write_testnet(Path(directory), NewCluster())
        patch.setenv("BFTKIT_NODE__HAS_RUN", "true")
        parts = node_parts(Path(directory) / "n0")
        try:
            open_log(parts.storage, "log", bytes(32), parts.first_start).close()
        except ConfigurationError as error:
            assert "has run before" in str(error)
            return None
    return "it has begun a second log"


def bind_a_second_volume() -> str | None:
    asked = []

    def record(identity: str) -> bool:
        asked.append(identity)
        if len(asked) == 1:
            raise TimeoutError("the identity is recorded, but the answer is lost")
        return identity == asked[0]

    with TemporaryDirectory() as directory:
        first, second = Path(directory, "first"), Path(directory, "second")
        with pytest.raises(TimeoutError):
            binding.bind_volume(first, record)
        if any(binding.bind_volume(second, record) for _ in range(2)):
            return "it is bound to a second volume"
        assert binding.bind_volume(first, record)
        assert binding.bind_volume(first, pytest.fail)
    return None
