"""Chains in files: what holds, what does not, and whose chain it is."""

from __future__ import annotations

from pathlib import Path
from tempfile import TemporaryDirectory

import msgspec
import pytest
from msgspec.structs import asdict, replace

from bftkit.admin.testnet import NewCluster, write_testnet
from bftkit.core.epoch import Governed
from bftkit.errors import ConfigurationError
from bftkit.host.config import chain_file
from bftkit.host.config.chain_file import ChainFile, first_genesis_problem, read_chain, verify_chain_file, write_chain
from bftkit.host.config.loader import first_genesis, load_genesis, render_genesis
from bftkit.node.from_files import node_parts
from bftkit.plugins import load_engines
from tests.client.epoch_chain import chain_of


def test_a_written_chain_is_read_back_and_valid(tmp_path):
    genesis, links = chain_of("raft", "pbft", "raft")
    write_chain(tmp_path / "chain.json", genesis, links)
    chain = read_chain(tmp_path / "chain.json")
    assert (chain.genesis, chain.links) == (genesis, links)
    verdict = verify_chain_file(chain, None)
    assert (verdict.ok, verdict.problem, verdict.epoch, verdict.engine, verdict.links) == (True, None, 2, "raft", 2)
    assert verdict.height == links[-1].start.height
    assert (verdict.weakest_link, verdict.anchored, verdict.genesis) == ("crash", False, genesis.digest().hex())
    assert verify_chain_file(ChainFile(*chain_of("pbft", "hotstuff")), None).weakest_link == "byzantine"


def test_the_first_invalid_link_is_named():
    genesis, links = chain_of("raft", "pbft", "raft")
    start = msgspec.structs.replace(links[1].start, state_root=b"\x07" * 32)
    forged = (links[0], msgspec.structs.replace(links[1], start=start))
    verdict = verify_chain_file(ChainFile(genesis, forged), None)
    assert (verdict.ok, verdict.epoch, verdict.engine, verdict.links) == (False, 1, "pbft", 1)
    assert verdict.problem == "the transition to epoch 2: the members' signatures are for a different transition"


def test_the_first_genesis_is_compared_with_the_genesis_file(tmp_path):
    write_testnet(tmp_path / "net", NewCluster(base_port=0, options={"view_timeout_ms": 700}))
    file = tmp_path / "net" / "genesis.toml"
    genesis = node_parts(str(tmp_path / "net" / "n0" / "bftkit.toml")).settings.genesis
    assert verify_chain_file(ChainFile(genesis, ()), file).anchored
    assert first_genesis_problem(genesis, file) is None
    assert "cluster" in (first_genesis_problem(chain_of("pbft", "hotstuff")[0], file) or "")
    written = load_genesis(file, load_engines())
    for changed, name in [
        (msgspec.structs.replace(written, members=written.members[:3]), "members"),
        (msgspec.structs.replace(written, operators=type(written.operators)()), "operators"),
    ]:
        file.write_text(render_genesis(changed))
        assert (first_genesis_problem(genesis, file) or "").endswith(f": {name}")
        assert not verify_chain_file(ChainFile(genesis, ()), file).ok


def test_no_claim_in_a_first_genesis_lowers_what_a_forger_needs():
    """Alter each field of the configuration; a field may pass only if it is known not to affect any signature check."""
    harmless = {"engine", "engine_version", "options", "application", "application_version", "limits"}
    with TemporaryDirectory() as name:
        shapes = {"own": NewCluster(replicas=5), "other": NewCluster(engine="raft")}
        first, other = (
            first_genesis(write_testnet(Path(name, where), shape), load_engines()[shape.engine])
            for where, shape in shapes.items()
        )
        file = Path(name, "own/genesis.toml")
        file.write_text(file.read_text().replace('engine = "pbft"', 'engine = "raft"'))  # requests a hot swap
        assert chain_file.first_genesis_problem(first, file) is None
        claims = asdict(other.config) | {
            "cluster": "other",
            "epoch": 1,
            "learners": (replace(other.config.members[0], name="stranger"),),
            "governed": Governed(),
        }
        for field in claims.keys() - harmless:
            claimed = replace(first, config=replace(first.config, **{field: claims[field]}))
            assert chain_file.first_genesis_problem(claimed, file), field


def test_a_chain_with_a_number_too_long_to_be_signed_is_refused(tmp_path):
    genesis, links = chain_of("pbft", "hotstuff")
    config = msgspec.structs.replace(genesis.config, application_version=1 << 80)
    write_chain(tmp_path / "chain.json", msgspec.structs.replace(genesis, config=config), links)
    with pytest.raises(ConfigurationError, match="invalid chain"):
        read_chain(tmp_path / "chain.json")


@pytest.mark.parametrize("members", [0, 2])
def test_a_chain_does_not_begin_with_members_that_form_no_group(members):
    genesis, links = chain_of("pbft", "hotstuff")
    config = msgspec.structs.replace(genesis.config, members=genesis.config.members * members)
    verdict = verify_chain_file(ChainFile(msgspec.structs.replace(genesis, config=config), links), None)
    assert "member" in (verdict.problem or "")


@pytest.mark.parametrize("content", [b"", b"{}", b"[1]", b'{"format": "bftkit proof 1"}'])
def test_a_file_that_is_not_a_chain_is_refused(tmp_path, content):
    (tmp_path / "chain.json").write_bytes(content)
    with pytest.raises(ConfigurationError, match="invalid chain"):
        read_chain(tmp_path / "chain.json")
    with pytest.raises(ConfigurationError, match="cannot read"):
        read_chain(tmp_path / "nothing")
    with pytest.raises(ConfigurationError, match="cannot write"):
        write_chain(tmp_path, *chain_of("pbft", "hotstuff"))
    with pytest.raises(ConfigurationError, match="cannot load genesis file"):
        first_genesis_problem(chain_of("pbft", "hotstuff")[0], tmp_path / "chain.json")
