"""The variants of a node for measurements, each checked on the components of a real node."""

import pytest

from benchmarks.variants import CHANGES, Variant
from bftkit.admin.testnet import NewCluster, write_testnet
from bftkit.bench.load.generator import ENVELOPE_COMMANDS
from bftkit.bench.load.workload import LONGEST_PAYLOAD, SHORTEST_PAYLOAD, make_lanes
from bftkit.bench.run import RunPlan
from bftkit.client.retry_policy import SessionPolicy
from bftkit.core.ids import canonical
from bftkit.errors import ConfigurationError
from bftkit.host.config.loader import load_node_config
from bftkit.host.network.connection import NetworkTuning
from bftkit.host.storage.files import FileStorage, PosixAppendFile
from bftkit.host.storage.memory import MemoryStorage
from bftkit.host.storage.wal.log import Log
from bftkit.node import from_files as node_files, runtime
from bftkit.node.from_files import node_parts
from bftkit.plugins import load_engine, load_engines
from bftkit.protocol.wire.auth import SignatureVerifier

PLAIN = NewCluster(replicas=1, engine="raft", base_port=0)


@pytest.fixture
def changed(monkeypatch):
    """Apply a change to this process until the test is over."""

    def apply(name):
        for owner, attribute, substitute in CHANGES[name].replaced:
            monkeypatch.setattr(owner, attribute, substitute)
        return CHANGES[name]

    return apply


@pytest.mark.parametrize("name", CHANGES)
def test_a_node_can_be_made_with_each_change(name, changed, tmp_path):
    change, spec = changed(name), load_engine("raft")
    write_testnet(tmp_path / "net", change.cluster(PLAIN, spec, 128))
    change.write_settings(tmp_path / "net")
    parts = change.adapt(node_parts(str(tmp_path / "net" / "n0" / "bftkit.toml")))
    config = load_node_config(tmp_path / "net" / "n0" / "bftkit.toml", load_engines())
    assert config.runtime.uvloop is (name != "uvloop")
    assert config.runtime.insecure is (name == "tls")
    options = parts.settings.context.options
    assert options.in_flight == (1 if name == "pipelining" else type(options)().in_flight)
    is_one = name in ("batching", "vote-aggregation")
    assert options.batches_per_entry == (1 if is_one else type(options)().batches_per_entry)


def test_an_engine_without_an_option_goes_without_the_change():
    assert "hotstuff has no option in_flight" in str(CHANGES["pipelining"].problem(load_engine("hotstuff")))
    assert [name for name, change in CHANGES.items() if change.problem(load_engine("pbft"))] == []


@pytest.mark.parametrize("payload", [SHORTEST_PAYLOAD, 128, 1024, LONGEST_PAYLOAD])
def test_without_batching_a_batch_holds_one_request(payload):
    limits = CHANGES["batching"].cluster(PLAIN, load_engine("raft"), payload).limits
    fitting = min(ENVELOPE_COMMANDS, SessionPolicy().run_bytes // payload)
    (lane,) = make_lanes(1, payload, fitting)
    request = len(canonical(lane.commands))
    assert max(map(len, lane.commands)) <= limits.max_command_bytes
    assert request + 256 < limits.max_batch_bytes < 2 * request


def test_without_signatures_nothing_is_signed_or_verified(changed, tmp_path):
    write_testnet(tmp_path / "net", PLAIN)
    plain = node_parts(str(tmp_path / "net" / "n0" / "bftkit.toml"))
    parts = changed("signatures").adapt(plain)
    assert parts.key.public_key == plain.key.public_key
    assert not SignatureVerifier().verify(parts.key.public_key, b"a vote", parts.key.sign(b"a vote"))
    assert runtime.SignatureVerifier().verify(parts.key.public_key, b"a vote", parts.key.sign(b"a vote"))
    # The key that a node proves itself with on connecting is as good as ever.
    assert SignatureVerifier().verify(plain.key.public_key, b"hello", plain.key.sign(b"hello"))


def test_without_group_commit_a_record_is_durable_once_it_is_appended(changed):
    with Log.open(MemoryStorage(), "log", bytes(32)) as log:
        assert log.append(1, 0, b"together") > log.durable_index
        changed("group-commit")
        assert log.append(1, 0, b"alone") == log.durable_index


def test_without_fsync_no_file_is_synced(changed, tmp_path, monkeypatch):
    synced = []
    monkeypatch.setattr("os.fdatasync", synced.append)
    file = FileStorage(tmp_path).open_append("a")
    file.sync()
    assert len(synced) == 1
    changed("fsync")
    file.sync()
    assert len(synced) == 1
    assert PosixAppendFile.sync is CHANGES["fsync"].replaced[0][2]
    file.close()


def test_without_coalescing_each_message_is_a_write(changed):
    changed("coalescing")
    assert node_files.NetworkTuning(outbox_bytes=5) == NetworkTuning(outbox_bytes=5, write_bytes=1)


def test_clients_may_sign_each_command():
    plan = RunPlan(engine="raft", replicas=1, payload_bytes=128, submit="batch", outstanding=1, rate=None, seconds=1.0)
    assert CHANGES["envelopes"].plan(plan).envelope_commands == 1


def test_a_setting_that_does_not_exist_is_refused(tmp_path):
    write_testnet(tmp_path / "net", PLAIN)
    with pytest.raises(ConfigurationError, match="the setting nonsense 0 times"):
        Variant(settings={"nonsense": "1"}).write_settings(tmp_path / "net")
