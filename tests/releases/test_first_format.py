"""The wheel of 0.1.0 has format 1, from which no way leads on: its folders, backups, peers and clients are refused."""

import re
import shutil
import sys
import time
from collections.abc import Iterator
from itertools import product
from pathlib import Path

import pytest

from bftkit import Node
from bftkit.batteries.counter import Counter
from bftkit.bench.load.cluster import stop_recorded
from bftkit.errors import UnsupportedFormat
from tests.ports import base_port
from tests.releases.installation import Installation, install
from tests.storage.folder_tree import tree

WHEEL = Path(__file__).parent / "bftkit-0.1.0-py3-none-any.whl"
WAY_OUT = "older than the 2 that this bftkit reads: no release converts it, so use the one that wrote it, or make a new"
WE_REFUSE = "speaks protocol version 2, and its peer the older 1: no release speaks both"
IT_REFUSES = "speaks protocol version 1, and its peer the newer 2"
REMOVED_KEYS = re.compile(r'^(kind = "files"|lanes = 1|gather_ms = 0)\n', re.MULTILINE)

pytestmark = [pytest.mark.processes, pytest.mark.network]


@pytest.fixture
def old(tmp_path) -> Iterator[Installation]:
    """Version 0.1.0, with a cluster `net` that has not started."""
    if not WHEEL.exists():
        pytest.skip("the sdist contains no wheels")
    install(WHEEL, tmp_path / "old")
    installation = Installation(tmp_path / "old", tmp_path)
    installation(f"testnet new net --base-port {base_port()} --engine raft --replicas 3")
    yield installation
    for net in filter(Path.exists, (tmp_path / "net", tmp_path / "twin")):
        stop_recorded(net)


@pytest.fixture
def new(tmp_path) -> Installation:
    return Installation(Path(sys.prefix), tmp_path)


@pytest.mark.slow
def test_its_folders_and_backups_are_refused_and_untouched(old, new, tmp_path):
    old("up net --detach")
    old("submit put colour blue")
    old("snapshot save old.backup")
    old("down net")
    new(f"testnet new fresh --base-port {base_port()}")
    net = tmp_path / "net"
    before = tree(net), tree(tmp_path / "fresh")

    for line in ("node run net/n0", "config check net/n0", "wal inspect net/n0"):
        assert WAY_OUT in new(line, code=2)
    with pytest.raises(UnsupportedFormat, match=WAY_OUT):
        Node.open(net / "n0", Counter())
    assert f"format 1 of backups, {WAY_OUT}" in new("snapshot restore old.backup fresh", code=2)
    assert (tree(net), tree(tmp_path / "fresh")) == before
    before_up = tree(net / "n0" / "data")
    assert WAY_OUT in new("up net --detach", code=3)  # it writes the refusal into `node.log`
    assert tree(net / "n0" / "data") == before_up

    old("up net --detach")
    assert "blue" in old("query get colour")


@pytest.mark.slow
def test_its_peers_and_clients_are_refused_on_both_sides(old, new, tmp_path):
    shutil.copytree(tmp_path / "net", tmp_path / "twin")
    for settings in tmp_path.glob("twin/*/bftkit.toml"):
        settings.write_text(REMOVED_KEYS.sub("", settings.read_text()))
    # Each of the two dials the other, and logs its own refusal and the one that it receives.
    old("up net/n2 --detach")
    assert "0 of 1 joined" in new("up twin/n1 --detach", code=3)  # it runs, but has no quorum

    deadline = time.monotonic() + 60
    for node, sentence in product(("twin/n1", "net/n2"), (WE_REFUSE, IT_REFUSES)):
        while sentence not in (log := (tmp_path / node / "node.log").read_text()):
            assert time.monotonic() < deadline, log
            time.sleep(0.1)
    old("down net")
    assert WE_REFUSE in old("query get colour --cluster net --timeout 3", code=3)
    new("down twin/n1")
    old("up net/n0 --detach")
    assert IT_REFUSES in new("query get colour --cluster twin --timeout 3", code=3)
