"""A chain that an earlier release has left in mid-epoch continues after all its nodes are upgraded.

There is a recording for each kind of application and each engine, after a clean stop and after SIGKILL. Each has a
block that is logged but not final, which after SIGKILL also has a vote.
"""

import json

import pytest

from bftkit.chain import FileStorage
from bftkit.chain.network.address_book import read_records
from bftkit.chain.storage.store import directory_of
from bftkit.ops import Home, homes_at
from tests.house.sources import project
from tests.ops.commands import bftkit
from tests.ports import choose_ports
from tests.releases.archives import RELEASES, unpack
from tests.releases.chains import KINDS, NEXT_ENGINE, chains_of, running, swap


def move_to_free_ports(homes: list[Home]) -> None:
    addresses = [[f"127.0.0.1:{port}" for port in choose_ports(4)] for _ in homes]
    for home, (peers, api, application, monitor) in zip(homes, addresses, strict=True):
        table = home.application()
        if "class" in table:
            table["http"]["listen"] = api
        if "abci" in table:
            table |= {"rpc": api, "abci": f"tcp://{application}"}
        seeds = [other[0] for other in addresses if other[0] != peers]
        home.edit(listen=peers, seeds=seeds, monitor=monitor, application=table)
        # The address book must be readable, but its ports may belong to another program by now.
        genesis = home.config().genesis
        book = f"{directory_of(genesis)}/addresses"
        assert read_records(FileStorage(home.data_dir), book, genesis.hash)
        (home.data_dir / book).unlink()


def test_each_engine_for_real_chains_is_recorded():
    modules = project()["project"]["entry-points"]["bftkit"]
    assert NEXT_ENGINE.keys() == {name for name, module in modules.items() if not module.startswith("bftkit.testing")}


@pytest.mark.network
@pytest.mark.parametrize(
    ("release", "name"),
    [pytest.param(release, name, id=f"{release.name}-{name}") for release in RELEASES for name in chains_of(release)],
)
@pytest.mark.quick(
    "0.5-*-killed", "0.5-class-raft-*", "0.5-own-hotstuff-*", "0.5-abci-pbft-*", "0.6-own-minimmit-killed"
)
def test_an_upgraded_chain_replays_its_blocks_makes_more_and_swaps(release, name, tmp_path):
    kind, engine, _ = name.split("-")
    unpack(release / "chains" / f"{name}.tar.xz", tmp_path)
    application, homes = KINDS[kind], homes_at(tmp_path)
    facts = json.loads((tmp_path / "facts.json").read_text())
    move_to_free_ports(homes)
    application.delete_state(homes[0])  # this node executes all blocks again, and stops at a result that differs

    with running(homes) as chain:
        chain.wait_for_height(facts["final_height"])
        application.write(homes[1], "upgraded")
        chain.wait_for_height(max(len(facts["blocks"]), facts["final_height"] + 1))
        swap(homes, NEXT_ENGINE[engine])
        swapped = chain.height()
        application.write(homes[2], "swapped")
        chain.wait_for_height(last := max(swapped + 1, chain.height()))

        for validator in chain.validators:
            blocks = [chain.portal.call(validator.block, height)[0] for height in range(1, last + 1)]
            assert [block.hash.hex() for block in blocks[: len(facts["blocks"])]] == facts["blocks"]
            assert blocks[facts["final_height"]].header.engine.name == engine
            assert blocks[-1].header.engine.name == NEXT_ENGINE[engine]
            assert not any(block.evidence for block in blocks)
        for home in homes[0], homes[3]:
            application.check(home, "before")
            application.check(home, "swapped")
    assert bftkit("audit", "verify", tmp_path)["ok"]
