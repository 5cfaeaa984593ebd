"""The control socket serves a node's owner, and no client can stop the node."""

import socket
import stat
from pathlib import Path

import pytest

from bftkit.chain.storage.store import ChainStore
from bftkit.errors import BftkitError, NotReady
from bftkit.ops import operate
from bftkit.ops.audit.verify import read_entries
from bftkit.ops.blocks import block_heights, read_blocks
from bftkit.ops.control import MAX_CONNECTIONS, ControlRequest, _socket_path, ask
from tests.ops.in_process import node_in
from tests.ops.networks import new_testnet

JOURNAL = ("--factory", f"{Path(__file__).with_name('journal.py')}:open_node")


@pytest.mark.parametrize("backend", ["asyncio", "trio"])
def test_a_home_with_a_long_path_serves_its_owner_whatever_clients_send(tmp_path, backend):
    [home] = new_testnet(tmp_path / ("long" * 40), *JOURNAL, validators=1)
    home.run_dir.mkdir(exist_ok=True)
    (path := home.run_dir / "control").write_text("left by a crash")
    with node_in(home, backend) as wait:
        assert stat.S_IMODE(path.stat().st_mode) == 0o600
        for data in (b"", b"D\xff\xff\xff\xff", b"D\0\0\0\1\xc1", b"D\0\0\0\x09short"):
            with socket.socket(socket.AF_UNIX) as connection, _socket_path(home) as short:
                connection.connect(short)
                connection.sendall(data)
        with pytest.raises(BftkitError, match="what"):
            list(ask(home, ControlRequest("keys")))
        for _ in range(MAX_CONNECTIONS + 1):  # a follower that has left gives up its place
            assert next(read_blocks(home, 1, None))[0].height == 1
        wait(2)
        assert 2 in block_heights(home)
        follower = read_blocks(home, 1, None)
        next(follower)
    with pytest.raises(NotReady, match="stopped"):
        list(follower)
    assert not path.exists()
    with pytest.raises(NotReady, match="is not running"):
        list(ask(home, ControlRequest("heights")))


def test_a_range_of_blocks_is_read_at_once(tmp_path, monkeypatch):
    [home] = new_testnet(tmp_path, *JOURNAL, validators=1)
    with node_in(home) as wait:
        wait(4)
        firsts, read = [], ChainStore.read
        monkeypatch.setattr(ChainStore, "read", lambda self, first, *n: firsts.append(first) or read(self, first, *n))
        assert [block.height for block, _ in read_blocks(home, 1, 3)] == [1, 2, 3]
        assert not list(ask(home, ControlRequest("blocks", 3, 2)))
    assert firsts == [1]


def test_a_node_runs_without_the_socket_if_it_cannot_create_it(tmp_path, caplog):
    [home] = new_testnet(tmp_path, *JOURNAL, validators=1)
    (home.run_dir / "control").mkdir(parents=True)
    with node_in(home) as wait:
        wait(1)
        with pytest.raises(NotReady, match="has no control socket"):
            block_heights(home)
    assert "cannot create" in caplog.text


def test_the_audit_log_records_a_backup(tmp_path):
    [home] = new_testnet(tmp_path, *JOURNAL, validators=1)
    with node_in(home, tools=operate) as wait:
        wait(2)
        list(ask(home, ControlRequest("backup", timeout_ms=120_000)))
    assert [each.outcome for each in read_entries(home.audit_dir) if each and each.action == "backup.saved"] == ["done"]
