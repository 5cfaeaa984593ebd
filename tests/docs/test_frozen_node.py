"""The page on frozen nodes, with a member whose state diverges, and whose disk is rolled back later."""

import shutil
from collections.abc import Callable
from pathlib import Path

import anyio
import pytest

from bftkit import Client
from bftkit.admin.testnet import NewCluster, write_testnet
from bftkit.config.loader import LimitsSection
from bftkit.observability.node_status import NodeStatus
from tests.docs.pages import Page

STORE = """
import sys
from pathlib import Path

from bftkit import command
from bftkit.batteries.dictionary import Dict


class Store(Dict):
    @command
    def put(self, key: str, value: str) -> None:
        if sys.argv[-1].endswith("n3") and not Path("mended").exists():
            value = "grey"
        self.entries[key] = value
"""
"""A store that goes wrong on one member, until the test mends it."""


def wait_until(net: Path, is_so: Callable[[NodeStatus, NodeStatus], object]) -> NodeStatus:
    """Wait for a condition on the statuses of the first and the last member; return that of the last."""

    async def ask() -> NodeStatus:
        async with Client.open(net, sessions=0) as client:
            while True:
                first, *_, last = await client.admin.status()
                if isinstance(first, NodeStatus) and isinstance(last, NodeStatus) and is_so(first, last):
                    return last
                await anyio.sleep(0.1)

    return anyio.run(ask)


def put_everywhere(page: Page, colour: str) -> None:
    """Submit a command, and wait until the last member has executed it with the same effect."""
    height = int(page.shell(f"bftkit submit --timeout 60 put colour {colour}").split()[-1].rstrip(")"))
    wait_until(
        page.folder / "net",
        lambda good, odd: not odd.frozen and odd.applied >= height and odd.state_root == good.state_root,
    )


def roll_back_and_undo(page: Page) -> None:
    """Start n3 from an old copy of its data folder, and then from the newest one."""
    data, copy, newest = page.folder / "net/n3/data", page.folder / "backup", page.folder / "newest"
    page.shell("bftkit down net/n3")
    shutil.copytree(data, copy)
    page.shell("bftkit up net/n3 --detach")
    put_everywhere(page, "red")
    page.shell("bftkit down net/n3")
    data.rename(newest)
    copy.rename(data)
    assert "n3: it is frozen" in page.shell("bftkit up net/n3 --detach  # exits with 3")
    for verb in ("status", "explain"):
        assert page.shell(f"bftkit cluster {verb}").startswith("n3's disk was rolled back or emptied")
    page.shell("bftkit down net/n3")
    assert "bftkit cluster replace" in " ".join(page.shell("bftkit node run net/n3  # exits with 2").split())
    assert "disk.set_back" in page.shell("bftkit audit show net/n3")
    data.rename(copy)
    newest.rename(data)
    page.shell("bftkit up net/n3 --detach")
    put_everywhere(page, "green")


@pytest.mark.processes
@pytest.mark.network
@pytest.mark.timeout(600)
@pytest.mark.slow
@pytest.mark.page("docs/operate/frozen-node.md")
def test_a_frozen_node_returns_to_service_or_is_replaced(page):
    net = page.folder / "net"
    (page.folder / "colours.py").write_text(STORE, encoding="utf-8")
    limits = LimitsSection(checkpoint_interval=1)
    write_testnet(net, NewCluster(base_port=0, application="colours:Store", limits=limits))
    page.shell("bftkit up net --detach && bftkit submit --timeout 60 put colour blue")
    bundle = Path(wait_until(net, lambda _, odd: odd.frozen and odd.frozen.bundle).frozen.bundle)
    assert page.shell("bftkit cluster status").startswith("n3's state machine is not deterministic")
    assert f"divergence/{bundle.name}" in page.shell("bftkit cluster explain")
    page.replacements["divergence/128"] = f"divergence/{bundle.name}"
    page.run(before="bftkit down")
    (page.folder / "mended").touch()
    page.run(before="cluster replace")
    put_everywhere(page, "white")
    roll_back_and_undo(page)
    page.run()
    wait_until(net, lambda _, new: (new.id, new.mode) == ("n4", "normal"))
    put_everywhere(page, "black")
