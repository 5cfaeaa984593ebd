"""The files of a sharded cluster give each group its own members, ports, directory and genesis."""

from pathlib import Path
from tempfile import TemporaryDirectory

import msgspec
import pytest
from msgspec.structs import asdict, replace

from bftkit import Client, ConfigurationError, Node
from bftkit.admin.testnet import NewCluster, write_testnet
from bftkit.app.execution.shard import Shard
from bftkit.batteries.counter import Counter
from bftkit.core.epoch import Governed
from bftkit.host.config import chain_file
from bftkit.host.config.addresses import own_addresses
from bftkit.host.config.chain_file import first_genesis_problem
from bftkit.host.config.genesis_schema import StartSection
from bftkit.host.config.groups import group_genesis
from bftkit.host.config.loader import (
    consensus_settings,
    first_genesis,
    group_config,
    load_genesis,
    load_node_config,
    render_genesis,
)
from bftkit.plugins import load_engine, load_engines

SHARDED = NewCluster(replicas=4, groups=4, replication=3, engine="raft", base_port=20_000)


def test_no_two_nodes_share_a_port_or_a_directory(tmp_path: Path):
    genesis = write_testnet(tmp_path, SHARDED)
    machines = [load_node_config(tmp_path / member.name, load_engines()) for member in genesis.members]
    nodes = [group_config(machine, group) for machine in machines for group in range(4)]
    own = [own_addresses(node.node, node.genesis) for node in nodes]
    assert len({address for each in own for address in (each.listen, each.client_listen)}) == 32
    assert len({node.node.data for node in nodes}) == 16


def test_each_group_signs_in_its_own_domain_and_knows_the_others(tmp_path: Path):
    genesis = write_testnet(tmp_path, SHARDED)
    firsts = [first_genesis(group_genesis(genesis, group), load_engine("raft")) for group in range(4)]
    assert len({first.domain() for first in firsts}) == 4
    assert {first.groups for first in firsts} == {tuple(first.cluster_digest() for first in firsts)}
    assert [first_genesis_problem(first, tmp_path / "genesis.toml") for first in firsts] == [None] * 4


def test_members_notice_a_file_with_other_groups(tmp_path: Path):
    genesis = write_testnet(tmp_path, SHARDED)
    fewer = msgspec.structs.replace(genesis, groups=genesis.groups[:3])
    one, other = (set(consensus_settings(group_genesis(each, 0))) for each in (genesis, fewer))
    assert {key for key, _ in one ^ other} == {"groups"}


def test_the_start_of_each_group_is_written_and_read(tmp_path: Path):
    genesis, replace = write_testnet(tmp_path, SHARDED), msgspec.structs.replace
    groups = tuple(replace(each, start=StartSection(height=number)) for number, each in enumerate(genesis.groups))
    (tmp_path / "genesis.toml").write_text(render_genesis(replace(genesis, groups=groups)))
    assert load_genesis(tmp_path / "genesis.toml", load_engines()).groups == groups


@pytest.mark.parametrize(
    ("old", "new", "problem"),
    [
        ('members = ["', 'members = ["x', "there is no member"),
        ('members = ["', 'members = ["n0", "n0", "', "without duplicates"),
        ("group = 0", "group = 1", "cannot be used with"),
        (":20008", ":20006", "4 groups need 8 dedicated ports"),
        (":20008", ":65532", "4 groups need 8 dedicated ports"),
        ("# min_faults =", "min_faults = 2", "3 members cannot tolerate"),
    ],
)
def test_mistakes_in_the_groups_are_named(tmp_path: Path, old, new, problem):
    write_testnet(tmp_path, SHARDED)
    file = tmp_path / "genesis.toml"
    file.write_text(file.read_text().replace(old, new, 1))
    with pytest.raises(ConfigurationError, match=problem):
        load_genesis(file, load_engines())


@pytest.mark.parametrize(("group", "problem"), [(None, "has 4 groups"), (4, "groups 0 to 3"), (-1, "groups 0 to 3")])
def test_a_node_needs_one_of_the_groups(tmp_path: Path, group, problem):
    write_testnet(tmp_path, SHARDED)
    with pytest.raises(ConfigurationError, match=problem):
        Node.open(tmp_path / "n0", Counter(), group=group)


@pytest.mark.anyio
async def test_a_group_runs_without_the_others(tmp_path: Path):
    write_testnet(tmp_path, NewCluster(replicas=1, groups=2, engine="raft", base_port=0))
    async with Node.open(tmp_path / "n0", Counter(), group=1), Client.open(tmp_path, group=1) as client:
        assert await client.newest_height(timeout=60) > 0
    assert [each.name for each in (tmp_path / "n0/data").iterdir()] == ["group-1"]


def test_no_claim_in_a_first_genesis_lowers_what_a_forger_needs():
    """Alter each field of the configuration; a field may pass only if it is known not to affect any signature check."""
    harmless = {"engine", "engine_version", "options", "application", "application_version", "first_turn", "limits"}
    with TemporaryDirectory() as name:
        shapes = {"own": NewCluster(replicas=5, groups=2, replication=5), "other": NewCluster(engine="raft")}
        first, other = (
            first_genesis(group_genesis(write_testnet(Path(name, where), shape), 0), load_engines()[shape.engine])
            for where, shape in shapes.items()
        )
        file, shard = Path(name, "own/genesis.toml"), Shard.of(first)
        file.write_text(file.read_text().replace('engine = "pbft"', 'engine = "raft"'))  # requests a hot swap
        assert shard.has_group(first)
        assert chain_file.first_genesis_problem(first, file) is None
        claims = asdict(other.config) | {
            "cluster": "other",
            "group": 2,
            "epoch": 1,
            "learners": (replace(other.config.members[0], name="stranger"),),
            "governed": Governed(),
        }
        for field in claims.keys() - harmless:
            claimed = replace(first, config=replace(first.config, **{field: claims[field]}))
            assert not shard.has_group(claimed), field
            assert chain_file.first_genesis_problem(claimed, file), field
