"""The page on repairs, with a member whose state diverges, whose disk is rolled back, or whose database is lost."""

import json
import shutil
from pathlib import Path

import pytest

from bftkit.admin.testnet import NewCluster, write_testnet
from bftkit.host.config.loader import LimitsSection
from tests.docs.edits import set_keys
from tests.docs.pages import Page
from tests.docs.statuses import wait_until

STORE = """
import sys

from bftkit import command
from bftkit.batteries.dictionary import Dict


class Store(Dict):
    @command
    def put(self, key: str, value: str) -> None:
        if sys.argv[-1].endswith("n3"):
            value = "grey"
        self.entries[key] = value
"""
"""A store that goes wrong on one member."""
CORRECTED = STORE.replace('value = "grey"', "pass")


def put_everywhere(page: Page, colour: str) -> None:
    """Submit a command, and wait until the last member has executed it with the same effect."""
    height = json.loads(page.shell(f"bftkit call --timeout 60 --json put colour {colour} 2>/dev/null"))["height"]
    wait_until(
        page.directory / "net",
        lambda good, odd: not odd.frozen and odd.applied >= height and odd.state_root == good.state_root,
    )


def roll_back_and_undo(page: Page) -> None:
    """Start n3 from an old copy of its data directory, and then from the newest one."""
    data, copy, newest = page.directory / "net/n3/data", page.directory / "backup", page.directory / "newest"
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
@pytest.mark.page("docs/operate/repair-a-node.md")
def test_a_frozen_node_returns_to_service_or_is_replaced(page):
    page.skip(before="divergence compare")
    net = page.directory / "net"
    (page.directory / "colours.py").write_text(STORE, encoding="utf-8")
    limits = LimitsSection(checkpoint_interval=1)
    write_testnet(net, NewCluster(base_port=0, application="colours:Store", limits=limits))
    page.shell("bftkit up net --detach && bftkit call --timeout 60 put colour blue")
    bundle = Path(wait_until(net, lambda _, odd: odd.frozen and odd.frozen.bundle).frozen.bundle)
    assert page.shell("bftkit cluster status").startswith("n3's state machine is not deterministic")
    assert f"divergence/{bundle.name}" in page.shell("bftkit cluster explain")
    page.replacements["divergence/128"] = f"divergence/{bundle.name}"
    page.run(before="bftkit down")
    (page.directory / "colours.py").write_text(CORRECTED, encoding="utf-8")
    page.run(before="cluster replace")
    put_everywhere(page, "white")
    roll_back_and_undo(page)
    page.run()
    wait_until(net, lambda _, new: (new.id, new.mode) == ("n4", "normal"))
    put_everywhere(page, "black")


@pytest.mark.processes
@pytest.mark.network
@pytest.mark.slow
@pytest.mark.page("docs/operate/repair-a-node.md")
def test_members_with_different_states_agree_once_they_accept_other_results(page):
    page.skip()  # this repair is a list on the page, and its blocks are for the other cases
    net, program = page.directory / "net", page.directory / "colours.py"
    program.write_text(STORE.replace('endswith("n3")', 'endswith(("n2", "n3"))'), encoding="utf-8")
    limits = LimitsSection(checkpoint_interval=1)
    write_testnet(net, NewCluster(base_port=0, application="colours:Store", limits=limits))
    page.shell("bftkit up net --detach && bftkit call --timeout 60 put colour blue")
    wait_until(net, lambda good, odd: good.applied == odd.applied and good.state_root != odd.state_root)
    page.shell("bftkit down net")
    program.write_text(CORRECTED, encoding="utf-8")
    assert "accept_other_results" in page.shell("bftkit node run net/n3  # exits with 2")
    for file in net.glob("n*/bftkit.toml"):
        set_keys(file, "[node]\naccept_other_results = true")
    page.shell("bftkit up net --detach")
    assert "blue" in page.shell("bftkit call --timeout 60 get colour")
    put_everywhere(page, "white")


@pytest.mark.processes
@pytest.mark.page("docs/operate/repair-a-node.md")
@pytest.mark.slow
def test_a_node_without_its_database_gets_the_state_again(page: Page) -> None:
    page.replacements["bftkit call "] = "bftkit call --timeout 60 "
    page.run(before="divergence compare")
    page.skip()
    wait_until(
        page.directory / "net", lambda good, repaired: repaired.applied and repaired.state_root == good.state_root
    )
