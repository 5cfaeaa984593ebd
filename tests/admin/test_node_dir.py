"""The directory of a node: what an attempt that was cut short leaves behind is completed by the next one."""

from __future__ import annotations

import errno
import itertools
import math
from pathlib import Path

from bftkit.admin.node_dir import consensus_key, write_identity, write_node
from bftkit.admin.testnet import NewCluster, write_testnet
from bftkit.errors import ConfigurationError
from bftkit.host.config.loader import load_node_config
from bftkit.host.network.credentials import read_authority, read_credentials
from bftkit.plugins import load_engines
from tests.platforms.support import patch_sync


def test_a_directory_is_completed_after_any_failed_write(tmp_path, monkeypatch):
    write_testnet(tmp_path / "net", NewCluster(base_port=0))
    authority, key = read_authority(tmp_path / "net" / "authority"), consensus_key(tmp_path / "net" / "n0")
    genesis, room = (tmp_path / "net" / "genesis.toml").read_text(), 0.0

    def sync_while_there_is_room(descriptor: int) -> None:
        nonlocal room
        if room == 0:
            raise OSError(errno.ENOSPC, "No space left on device")
        room -= 1

    def is_written(directory: Path, syncs: float) -> bool:
        nonlocal room
        room = syncs
        try:
            write_identity(directory, "n0", key, authority)
            write_node(directory, "n0", genesis)
        except ConfigurationError as error:
            return "No space left" not in str(error)
        return True

    patch_sync(monkeypatch, sync_while_there_is_room)
    for syncs in itertools.count():
        directory = tmp_path / str(syncs) / "n0"
        if is_written(directory, syncs):
            break
        assert is_written(directory, math.inf)
        assert load_node_config(directory / "bftkit.toml", load_engines()).node.name == "n0"
        assert read_credentials(directory / "keys").name == "n0"
        assert consensus_key(directory).public_key == key.public_key
        assert not list(directory.rglob("*.temporary"))
    assert syncs == 2 * 6, "each file is synced, and then its name"
