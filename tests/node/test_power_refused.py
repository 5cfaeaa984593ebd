"""`Node` and its clients count members, so every entrance refuses a voting power other than 1 in the same sentence."""

from pathlib import Path
from tempfile import TemporaryDirectory

import pytest
from msgspec.structs import replace

from bftkit import ErrorCode, Member, Rejected
from bftkit.admin.member_changes import with_learner, with_member
from bftkit.admin.testnet import NewCluster, write_testnet
from bftkit.client.client import Client
from bftkit.client.config import ClientSettings
from bftkit.client.connector import RemoteConnector
from bftkit.core.quorum import FaultModel, Quorum
from bftkit.errors import ConfigurationError
from bftkit.host.config.chain_file import first_genesis_problem, read_proved_chain, write_chain
from bftkit.host.config.loader import first_genesis, load_genesis
from bftkit.node.from_files import node_parts
from bftkit.plugins import load_engines
from bftkit.protocol.reconfig.change import change_problem
from bftkit.replication.replica.settings import ReplicaSettings
from tests.app.execution.test_governing import Group, admitted
from tests.app.typed.council import Council
from tests.node.test_setup import setup_in
from tests.replication.replica.epochs.changes import SPECS, change_of, governed, link_from, next_config
from tests.replication.replica.parts import KEYS

FIRST = governed()
HEAVY = Member("n5", KEYS[5].public_key, power=5)
MEMBERS = (replace(FIRST.config.members[0], power=5), *FIRST.config.members[1:])
WEIGHTED = replace(FIRST, config=replace(FIRST.config, members=MEMBERS))


def refusal(name: str) -> str:
    return f"{name} has voting power 5, but every member of a Node cluster must have power 1"


def test_a_replica_refuses_its_genesis():
    with pytest.raises(ValueError, match=f"^{refusal('n0')}$"):
        ReplicaSettings.of("n1", WEIGHTED, SPECS[FIRST.config.engine])


def test_a_setup_is_refused():
    with TemporaryDirectory() as directory:
        setup = setup_in(Path(directory))
        with pytest.raises(ConfigurationError, match=f"^{refusal('n0')}$"):
            replace(setup, members=(replace(setup.members[0], power=5),)).components()


def client_with(quorum: Quorum, settings: ClientSettings | None = None) -> Client:
    return Client(KEYS[0], b"domain", quorum, RemoteConnector(FIRST.config.members, None, None, ()), settings)


def test_a_client_refuses_a_quorum_with_powers():
    with pytest.raises(ConfigurationError, match=f"^{refusal('member 1')}$"):
        client_with(Quorum.of(FaultModel.BYZANTINE, (1, 5, 1, 1)))


def test_a_client_refuses_a_genesis_with_powers():
    with pytest.raises(ConfigurationError, match=f"^{refusal('n0')}$"):
        client_with(FIRST.config.quorum, ClientSettings(genesis=WEIGHTED))


def test_an_application_cannot_add_such_a_member():
    group = Group()
    assert group.call(Council.change, [HEAVY], []).code == ErrorCode.INVALID_POWER
    assert group.change is None
    with pytest.raises(Rejected, match=f"^{refusal('n5')}$"):
        admitted(HEAVY, "acme")


def test_operators_can_neither_add_such_a_replica_nor_change_a_power():
    for name, config in (
        ("n5", with_learner(FIRST.config, HEAVY)),
        ("n5", with_member(FIRST.config, HEAVY)),
        ("n0", next_config(FIRST, members=MEMBERS)),
    ):
        assert change_problem(FIRST, change_of(FIRST, config)) == refusal(name)


def test_a_chain_file_is_refused_for_its_genesis_or_for_a_transition(tmp_path):
    link = link_from(FIRST)
    change = replace(link.request.change, config=replace(link.config, members=MEMBERS))
    for genesis, links in ((WEIGHTED, ()), (FIRST, (replace(link, request=replace(link.request, change=change)),))):
        write_chain(tmp_path / "chain.json", genesis, links)
        with pytest.raises(ConfigurationError, match=f"{refusal('n0')}$"):
            read_proved_chain(tmp_path / "chain.json", None)


def test_a_genesis_file_is_refused_by_nodes_clients_and_verifiers(tmp_path):
    write_testnet(tmp_path / "net", NewCluster(replicas=1, engine="raft", base_port=0, insecure=True))
    path, engines = tmp_path / "net" / "genesis.toml", load_engines()
    text, genesis = path.read_text(), first_genesis(load_genesis(path, engines), engines["raft"])
    path.write_text(text.replace("\npublic_key", "\npower = 1\npublic_key"))
    assert first_genesis(load_genesis(path, engines), engines["raft"]) == genesis
    path.write_text(text.replace("\npublic_key", "\npower = true\npublic_key"))
    with pytest.raises(ConfigurationError, match="n0 has voting power True"):
        load_genesis(path, engines)
    for copy in tmp_path.rglob("genesis.toml"):
        copy.write_text(text.replace("\npublic_key", "\npower = 5\npublic_key"))
    for read in (
        lambda: node_parts(tmp_path / "net" / "n0"),
        lambda: Client.open(tmp_path / "net"),
        lambda: first_genesis_problem(genesis, path),
    ):
        with pytest.raises(ConfigurationError, match=refusal("n0")) as refused:
            read()
        assert "unknown key" not in str(refused.value)
