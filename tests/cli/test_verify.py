"""`verify`: exported files, checked without the cluster."""

from __future__ import annotations

import json

import msgspec
import pytest

from bftkit.admin.proof_file import write_proof
from bftkit.admin.testnet import NewCluster, write_testnet
from bftkit.app.execution.command_proof import ClientCommand, CommandProof, NotProved, verify_command_proof
from bftkit.app.execution.requests import client_domain, request_statement
from bftkit.cli.main import CHECK_FAILED, FINE, USAGE, run
from bftkit.core.checkpoint import Checkpoint, CheckpointCertificate
from bftkit.core.epoch import Genesis
from bftkit.core.ids import ZERO_DIGEST
from bftkit.core.log import extend_log_root
from bftkit.host.config.chain_file import write_chain
from bftkit.node.from_files import node_parts
from bftkit.protocol.reconfig.inclusion_proof import InclusionPath, InclusionProof
from bftkit.protocol.wire.auth import SigningKey, verify
from tests.app.execution.test_command_proof import CLIENT, GENESIS, proof_of
from tests.client.epoch_chain import chain_of
from tests.replication.replica.parts import batch_of, envelope


def test_a_chain_is_verified(tmp_path, capsys):
    genesis, links = chain_of("raft", "pbft", "raft")
    write_chain(tmp_path / "chain.json", genesis, links)
    for place in (tmp_path, tmp_path / "chain.json"):
        assert run(["verify", "--chain", str(place), "--json"]) == FINE
        assert run(["verify", str(place)]) == USAGE, "a chain must not pass as a proof"
        verdict = json.loads(capsys.readouterr().out)
        assert (verdict["ok"], verdict["epoch"], verdict["links"], verdict["weakest_link"]) == (True, 2, 2, "crash")
    assert run(["verify", "--chain", str(tmp_path)]) == FINE
    shown = capsys.readouterr().out
    assert "2 epoch transitions are valid" in shown
    assert genesis.digest().hex() in shown
    write_chain(tmp_path / "chain.json", genesis, links[1:])
    assert run(["verify", "--chain", str(tmp_path)]) == CHECK_FAILED
    assert "invalid: the transition to epoch 2: the link does not follow the preceding epoch" in capsys.readouterr().out


def test_a_chain_of_another_cluster_is_invalid(tmp_path, capsys):
    write_testnet(tmp_path / "net", NewCluster(base_port=0))
    write_chain(tmp_path / "net" / "chain.json", *chain_of("pbft", "hotstuff"))
    assert run(["verify", "--chain", str(tmp_path / "net")]) == CHECK_FAILED
    assert "has a genesis that differs" in capsys.readouterr().out
    write_chain(tmp_path / "chain.json", *chain_of("pbft", "hotstuff"))
    elsewhere = str(tmp_path / "net" / "genesis.toml")
    assert run(["verify", "--chain", str(tmp_path / "chain.json"), "--genesis", elsewhere]) == CHECK_FAILED


def test_other_files_are_rejected_as_chains(tmp_path, capsys):
    assert run(["verify", "--chain", str(tmp_path)]) == USAGE
    assert run(["verify", "--chain", str(tmp_path / "nothing")]) == USAGE
    assert capsys.readouterr().err


def test_a_proof_is_verified(tmp_path, capsys):
    path = tmp_path / "proof.json"
    write_proof(path, proof_of())
    assert run(["verify", str(path), "--json"]) == FINE
    verdict = json.loads(capsys.readouterr().out)
    assert (verdict["ok"], verdict["height"], verdict["place"], verdict["command_hex"]) == (True, 1, 3, "62")
    assert (verdict["client"], verdict["session"], verdict["sequence"]) == (CLIENT.public_key.hex(), [1, 0], 6)
    assert run(["verify", str(path)]) == FINE
    shown = capsys.readouterr().out
    assert "'b' is at height 1, index 3" in shown
    assert GENESIS.digest().hex() in shown
    write_proof(path, proof_of(b"a"))
    assert run(["verify", str(path)]) == CHECK_FAILED
    assert "not proved: the batch has another command with this session and sequence number" in capsys.readouterr().out


def test_a_proof_of_another_cluster_is_invalid(tmp_path, capsys):
    write_testnet(tmp_path / "net", NewCluster(base_port=0))
    write_proof(tmp_path / "net" / "proof.json", proof_of())
    assert run(["verify", str(tmp_path / "net" / "proof.json")]) == CHECK_FAILED
    assert "has a genesis that differs" in capsys.readouterr().out


def test_a_first_genesis_with_an_unsigned_past_proves_nothing(tmp_path, capsys, monkeypatch):
    """Otherwise a genesis file with an invented first checkpoint could prove any batch."""
    write_testnet(tmp_path / "net", NewCluster(base_port=0))
    genesis = node_parts(str(tmp_path / "net" / "n0" / "bftkit.toml")).settings.genesis
    made_up = SigningKey(b"m" * 32)
    request = envelope((1, 0), 1, [b"x"])
    # The start is also part of what clients sign. That is a second obstacle, which this test takes away.
    monkeypatch.setattr(Genesis, "cluster_digest", lambda self: bytes(32))
    signature = made_up.sign(request_statement(client_domain(genesis), request))
    body = batch_of(msgspec.structs.replace(request, signature=signature))
    start = Checkpoint(0, 1, extend_log_root(ZERO_DIGEST, 1, body.ref.digest), ZERO_DIGEST, ZERO_DIGEST)
    path = InclusionPath(1, body.ref.digest, ZERO_DIGEST, ())
    batch = InclusionProof(path, CheckpointCertificate(start, None), body.header, bytes(body.blob))
    command = ClientCommand(made_up.public_key, (1, 0), 1, b"x")
    forged = CommandProof(command, msgspec.structs.replace(genesis, start=start), (), batch)
    with monkeypatch.context() as careless:
        careless.setattr(Genesis, "first_epoch_problem", lambda self: None)
        assert verify_command_proof(forged, verify) == 0
    with pytest.raises(NotProved, match="does not begin with the first epoch"):
        verify_command_proof(forged, verify)
    for directory in (tmp_path / "net", tmp_path):
        write_proof(directory / "proof.json", forged)
        assert run(["verify", str(directory / "proof.json")]) == CHECK_FAILED
        assert "does not begin with the first epoch of a new cluster" in capsys.readouterr().out


def test_other_files_are_rejected_as_proofs(tmp_path, capsys):
    path = tmp_path / "proof.json"
    path.write_text("{}")
    assert run(["verify", str(path)]) == USAGE
    endless = proof_of()
    command = msgspec.structs.replace(endless.command, sequence=1 << 80)
    write_proof(path, msgspec.structs.replace(endless, command=command))
    assert run(["verify", str(path)]) == USAGE
    assert capsys.readouterr().err.count("invalid proof of a command") == 2


def test_an_existing_proof_is_not_overwritten(tmp_path, capsys):
    earlier = tmp_path / "proof.json"
    earlier.write_text("earlier")
    assert run(["prove", "2", "put", "a", "1", "--out", str(earlier)]) == USAGE
    assert "already exists" in capsys.readouterr().err


def test_options_for_rows_are_refused_with_the_proof_of_a_command(tmp_path, capsys):
    write_proof(tmp_path / "proof.json", proof_of())
    assert run(["verify", str(tmp_path / "proof.json"), "--application=shop:Shop"]) == USAGE
    assert "only to row proofs" in capsys.readouterr().err
