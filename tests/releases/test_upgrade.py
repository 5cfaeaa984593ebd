"""The last release, built from its tag, must run in one cluster with the working tree."""

import re
import shutil
import subprocess
import sys
import time
from pathlib import Path

import pytest
from hatchling.builders.wheel import WheelBuilder

from bftkit.admin.processes.cluster import stop_recorded
from tests.house.sources import ROOT
from tests.ports import base_port
from tests.releases.installation import Installation, install
from tests.releases.readiness import release_tags

NODES = ("n0", "n1", "n2", "n3")
LEDGER = """
import sys
import bftkit

print("running", bftkit.__file__, file=sys.stderr, flush=True)

class Ledger(bftkit.Replicated):
    entries: bftkit.Table[int, int]

    @bftkit.command
    def append(self, entry: int) -> list[int]:
        self.entries[len(self.entries)] = entry
        return list(self.entries.values())
"""
"""The application. It writes into the log of each node which installation has loaded it."""


def build_last_release(directory: Path) -> Path:
    """Build the wheel of the last release, or skip the test if there is no release tag."""
    tags = release_tags(ROOT)
    if not tags:
        pytest.skip("this checkout has no release tag")
    archive, source = directory / "source.zip", directory / "source"
    subprocess.run(["git", "archive", "--output", archive, tags[-1]], cwd=ROOT, check=True)
    shutil.unpack_archive(archive, source)
    (wheel,) = WheelBuilder(str(source)).build(directory=str(directory), versions=["standard"])
    return Path(wheel)


def agreed(bftkit: Installation) -> list[dict]:
    """Wait until all members report one height and one state, and return their statuses."""
    deadline = time.monotonic() + 60
    while True:
        replicas = bftkit.json("cluster status")["replicas"]
        if len({(each["epoch"], each["applied"], each["state_root"]) for each in replicas}) == 1:
            return replicas
        assert time.monotonic() < deadline, replicas


@pytest.mark.processes
@pytest.mark.network
@pytest.mark.slow
def test_a_release_is_upgraded_one_member_at_a_time(tmp_path):
    wheel = build_last_release(tmp_path)
    old, new = Installation(tmp_path / "old", tmp_path), Installation(Path(sys.prefix), tmp_path)
    install(wheel, old.prefix)
    (tmp_path / "ledger.py").write_text(LEDGER)
    entries = []

    def append(*clients: Installation) -> None:
        for client in clients:
            entries.append(len(entries))
            assert client.json(f"call append {entries[-1]} --timeout 60")["result"] == entries

    def upgrade(node: str) -> None:
        assert old.json(f"down net/{node}")["stopped"] == [node]
        new(f"up net/{node} --detach")
        agreed(new)

    old(f"testnet new net --base-port {base_port()} --engine raft --application ledger:Ledger")
    try:
        old("up net --detach")
        append(old)
        upgrade("n0")
        upgrade("n1")
        # Two members have each version, and a quorum is three: every decision needs votes of both.
        append(old, new)
        old("engine swap pbft")
        append(new, old)
        new("engine swap hotstuff")
        append(old, new)
        assert [each["versions"]["release"] for each in agreed(old)][2:] == [wheel.name.split("-")[1]] * 2
        upgrade("n2")
        upgrade("n3")
        append(old, new)
        assert {each["engine"] for each in agreed(new)} == {"hotstuff"}
    finally:
        stop_recorded(tmp_path / "net")

    for node in NODES:
        first, second = re.findall(r"^running (.+)$", (tmp_path / "net" / node / "node.log").read_text(), re.MULTILINE)
        assert Path(first).is_relative_to(old.prefix)
        assert Path(second) == ROOT / "src" / "bftkit" / "__init__.py"
