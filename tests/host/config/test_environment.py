"""Settings from the environment."""

import pytest

from bftkit.admin.node_dir import data_dir
from bftkit.admin.observers import new_observer
from bftkit.admin.testnet import NewCluster, write_testnet
from bftkit.errors import ConfigurationError
from bftkit.host.config.loader import check_files, load_node_config
from bftkit.host.config.observer_file import load_observer_file
from bftkit.plugins import load_engines


@pytest.fixture(scope="module")
def net(tmp_path_factory):
    directory = tmp_path_factory.mktemp("net")
    write_testnet(directory, NewCluster())
    new_observer(directory / "o1", directory, ["db:1"], address="o1:1")
    return directory


def test_variables_take_the_place_of_keys(net, monkeypatch):
    for name, text in {
        "NODE__DATA": "7",
        "RUNTIME__WORKERS": "7",
        "AUDIT__ENABLED": "false",
        "HISTORY__MAX_BYTES": "all",
        "PEERS__N1": "db:1",
        "OBSERVER__SEEDS": '["a:1", "b:2"]',
        "METRICS_PORT": "tcp://10.0.0.1:80",  # of a Kubernetes service
    }.items():
        monkeypatch.setenv(f"BFTKIT_{name}", text)
    config, observer = load_node_config(net / "n0", load_engines()), load_observer_file(net / "o1")
    assert config.node.data == str(data_dir(net / "n0")) == str(net / "n0" / "7")
    assert (config.runtime.workers, config.audit.enabled, config.peers) == (7, False, {"n1": "db:1"})
    assert config.history.max_bytes == observer.history.max_bytes == "all"
    assert observer.observer.seeds == ("a:1", "b:2")


@pytest.mark.parametrize(
    ("name", "text", "words"),
    [
        ("NODE__LOG_LEVL", "debug", 'did you mean "log_level"'),
        ("NOED__LOG_LEVEL", "debug", 'did you mean "node"'),
        ("NODE__LOG_LEVEL", "debg", 'did you mean "debug"'),
        ("RUNTIME__MAX_CLIENTS", "0", "at least 1"),
        ("RUNTIME__INSECURE", "", "true or false"),
        ("KEYS__CONSENSUS", "gone.key", "there is no file"),
        ("CLUSTER__ENGINE", "raft", 'unknown key "cluster"'),
    ],
)
def test_an_error_names_the_variable(net, monkeypatch, name, text, words):
    monkeypatch.setenv(f"BFTKIT_{name}", text)
    with pytest.raises(ConfigurationError, match=rf"(?s)^\$BFTKIT_{name}: error: .*{words}"):
        load_node_config(net / "n0", load_engines())


def test_one_underscore_in_place_of_two_is_a_warning(net, monkeypatch):
    monkeypatch.setenv("BFTKIT_NODE_LOG_LEVEL", "debug")
    (problem,) = check_files([net / "n0"], load_engines())
    assert (problem.file, problem.suggestion) == ("$BFTKIT_NODE_LOG_LEVEL", "did you mean BFTKIT_NODE__LOG_LEVEL?")
    assert load_node_config(net / "n0", load_engines()).node.log_level == "info"
    monkeypatch.setenv("BFTKIT_OBSERVER_SEEDS", "[]")
    assert load_observer_file(net / "o1").observer.seeds == ("db:1",)
