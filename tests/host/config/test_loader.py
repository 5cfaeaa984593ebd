"""Configuration files: what is right loads, what is wrong is told all at once, with its place."""

from collections.abc import Callable
from pathlib import Path
from typing import Annotated, NamedTuple

import msgspec
import pytest
from hypothesis import given, strategies as st

from bftkit.core.engine import EngineContext, EngineSpec
from bftkit.core.epoch import Operators
from bftkit.core.membership import Membership
from bftkit.core.quorum import FaultModel
from bftkit.errors import ConfigurationError
from bftkit.host.config.genesis_schema import LimitsSection
from bftkit.host.config.loader import (
    ClusterSection,
    GenesisConfig,
    MemberSection,
    NodeFile,
    NodeSection,
    OperatorsSection,
    RuntimeSection,
    check_files,
    engine_options,
    epoch_config,
    load_genesis,
    load_node_config,
    render_genesis,
    render_node,
    split_address,
)
from bftkit.host.config.schema import key
from bftkit.host.config.toml_file import ConfigFile


class Options(msgspec.Struct, frozen=True):
    """Options of an engine under test."""

    timeout_ms: Annotated[int, key("How long to wait.", "cluster change", ge=1)] = 1000
    window: int = 256

    def __post_init__(self) -> None:
        if self.window > self.timeout_ms:
            raise ValueError("window must not exceed timeout_ms")


class Engine(NamedTuple):
    """The parts of an `EngineSpec` that the loader uses."""

    fault_model: FaultModel
    options_type: type[msgspec.Struct] = Options
    version: str = "1"
    consecutive_leaders_needed: Callable[[Options], int] = lambda options: 1
    longest_interval: int = 256

    def leaders_problem(self, membership: Membership, options: Options) -> str | None:
        return EngineSpec.leaders_problem(self, membership, options)

    def window_problem(self, context: EngineContext) -> str | None:
        is_near = context.limits.checkpoint_interval <= self.longest_interval
        return None if is_near else f"{len(context.membership)} members need checkpoints more often"


ENGINES = {"pbft": Engine(FaultModel.BYZANTINE), "raft": Engine(FaultModel.CRASH)}


def member(number, **changes):
    fields = {
        "name": f"n{number}",
        "peer_address": f"127.0.0.1:{7000 + number}",
        "client_address": f"127.0.0.1:{7100 + number}",
        "public_key": f"{number + 1:02x}" * 32,
    }
    return MemberSection(**{**fields, **changes})


def genesis(replicas=4, **cluster):
    return GenesisConfig(cluster=ClusterSection(id="testnet", **cluster), members=tuple(map(member, range(replicas))))


GENESIS = render_genesis(genesis())
NODE = render_node(NodeFile(node=NodeSection(name="n0")))


@pytest.fixture
def directory(tmp_path):
    """A directory with everything in order."""
    (tmp_path / "keys").mkdir()
    for name in ("consensus.key", "certificate.key", "certificate.pem"):
        (tmp_path / "keys" / name).write_bytes(b"x")
        (tmp_path / "keys" / name).chmod(0o600)
    (tmp_path / "genesis.toml").write_text(GENESIS)
    (tmp_path / "bftkit.toml").write_text(NODE)
    return tmp_path


def problems_in(directory, *, node=NODE, genesis=GENESIS, engines=ENGINES):
    """Return what is wrong, as (key, message) pairs."""
    (directory / "genesis.toml").write_text(genesis)
    (directory / "bftkit.toml").write_text(node)
    return check_files([directory / "bftkit.toml"], engines)


def only_problem(directory, **files):
    (problem,) = problems_in(directory, **files)
    return problem


def test_valid_files_load(directory):
    config = load_node_config(directory / "bftkit.toml", ENGINES)
    assert config.node.name == "n0"
    assert config.genesis.cluster.id == "testnet"
    assert len(config.genesis.members) == 4
    assert config.warnings == ()
    assert check_files([directory], ENGINES) == []


def test_paths_are_relative_to_the_file(directory, monkeypatch):
    monkeypatch.chdir(directory.parent)
    config = load_node_config(Path(directory.name) / "bftkit.toml", ENGINES)
    assert config.path == str(directory / "bftkit.toml")
    assert config.node.data == str(directory / "data")
    assert config.node.genesis == str(directory / "genesis.toml")
    assert config.keys.consensus == str(directory / "keys" / "consensus.key")


def test_rendered_files_load_as_the_same_settings(directory):
    written = msgspec.structs.replace(genesis(7, min_faults=2), limits=LimitsSection(checkpoint_interval=9))
    (directory / "genesis.toml").write_text(render_genesis(written))
    loaded = load_genesis(directory / "genesis.toml", ENGINES)
    assert loaded == msgspec.structs.replace(written, engine_options={"timeout_ms": 1000, "window": 256})
    (directory / "genesis.toml").write_text(render_genesis(loaded))
    assert load_genesis(directory / "genesis.toml", ENGINES) == loaded


def test_options_get_their_defaults_and_their_type(directory):
    (directory / "genesis.toml").write_text(GENESIS.replace("[engine_options]", "[engine_options]\nwindow = 9"))
    loaded = load_genesis(directory / "genesis.toml", ENGINES)
    assert loaded.engine_options == {"timeout_ms": 1000, "window": 9}
    assert engine_options(loaded, ENGINES["pbft"]) == Options(window=9)
    with pytest.raises(ConfigurationError, match="window"):
        engine_options(msgspec.structs.replace(loaded, engine_options={"window": "9"}), ENGINES["pbft"])


def test_an_epoch_starts_from_a_genesis_file(directory):
    loaded = load_genesis(directory / "genesis.toml", ENGINES)
    config = epoch_config(loaded, ENGINES["pbft"], epoch=1)
    assert (config.cluster, config.engine, config.engine_version, config.epoch) == ("testnet", "pbft", "1", 1)
    assert config.membership().public_key(2) == b"\x03" * 32
    assert msgspec.msgpack.decode(config.options, type=Options) == Options()


def test_five_mistakes_are_reported_together(directory):
    text = (
        GENESIS.replace('engine = "pbft"', 'engine = "pbtf"')
        .replace("checkpoint_interval = 128", 'checkpoint_interval = "128"')
        .replace("[limits]", "[limits]\nmax_comand_bytes = 7")
        .replace('name = "n2"', 'name = "n1"')
        .replace("04" * 32, "zz" * 32)
    )
    found = problems_in(directory, genesis=text)
    assert {problem.key for problem in found} == {
        "cluster.engine",
        "limits.checkpoint_interval",
        "limits.max_comand_bytes",
        "members[2].name",
        "members[3].public_key",
    }
    lines = text.split("\n")
    for problem in found:
        assert problem.source == lines[problem.line - 1]
        assert problem.source[problem.column - 1 :].startswith(
            {"limits.max_comand_bytes": "max_comand_bytes"}.get(problem.key, '"')
        )
    suggestions = {problem.key: problem.suggestion for problem in found}
    assert suggestions["cluster.engine"] == 'did you mean "pbft"?'
    assert suggestions["limits.max_comand_bytes"] == 'did you mean "max_command_bytes"?'
    assert suggestions["members[2].name"].startswith("it is already members[1].name on line")
    with pytest.raises(ConfigurationError) as caught:
        load_node_config(directory / "bftkit.toml", ENGINES)
    assert set(found) == set(caught.value.problems)
    assert "^^^^^^^^^^^^^^^^" in str(caught.value)


MISTAKES = {
    'id = "testnet"': ('id = "Test Net"', "cluster.id"),
    'engine = "pbft"': ('engine = "paxos"', "cluster.engine"),
    'application = ""': ('application = "kv"', "cluster.application"),
    "authority_bytes = 268435456": ("authority_bytes = 0", "limits.authority_bytes"),
    "session_window = 65536": ("session_windows = 65536", "limits.session_windows"),
    'peer_address = "127.0.0.1:7001"': ('peer_address = "127.0.0.1"', "members[1].peer_address"),
    'client_address = "127.0.0.1:7102"': ('client_address = "127.0.0.1:7000"', "members[2].client_address"),
    f'public_key = "{"04" * 32}"': ('public_key = "04"', "members[3].public_key"),
}


@pytest.mark.full
@given(st.sets(st.sampled_from(sorted(MISTAKES)), min_size=1))
def test_all_mistakes_are_reported_together(tmp_path_factory, chosen):
    text = GENESIS
    for right in chosen:
        assert text.count(right) == 1
        text = text.replace(right, MISTAKES[right][0])
    path = tmp_path_factory.mktemp("mistakes") / "genesis.toml"
    path.write_text(text)
    found = check_files([path], ENGINES)
    assert sorted(problem.key for problem in found) == sorted(MISTAKES[right][1] for right in chosen)
    for problem in found:
        assert text.split("\n")[problem.line - 1] in {MISTAKES[right][0] for right in chosen}


@pytest.mark.parametrize(
    ("keys", "threshold", "key", "word"),
    [
        (["AB" * 32, "ab" * 32], 1, "operators.keys", "is used twice"),
        (["ab" * 31], 1, "operators.keys", "operator 0: a public key must have 64 hexadecimal digits, not 62"),
        (["00" * 32], 1, "operators.keys", "operator 0: the public key is a point of small order"),
        (["00" * 32], 1, "operators.keys", "use the public key of a new key pair"),
        (["ab" * 32], 2, "operators.threshold", "threshold 2 exceeds the number of operators"),
        (["ab" * 32], 0, "operators.threshold", "at least 1"),
    ],
)
def test_invalid_operators_are_reported(directory, keys, threshold, key, word):
    operators = OperatorsSection(keys=tuple(keys), threshold=threshold)
    problem = only_problem(directory, genesis=render_genesis(msgspec.structs.replace(genesis(), operators=operators)))
    assert problem.key == key
    assert word in problem.message


def test_the_first_epoch_knows_its_operators(directory):
    operators = OperatorsSection(keys=("AB" * 32, "cd" * 32), threshold=2)
    (directory / "genesis.toml").write_text(render_genesis(msgspec.structs.replace(genesis(), operators=operators)))
    config = epoch_config(load_genesis(directory / "genesis.toml", ENGINES), ENGINES["pbft"], epoch=0)
    assert config.operators == Operators((b"\xab" * 32, b"\xcd" * 32), 2)


def test_an_operators_key_is_private_and_may_be_left_out(directory):
    assert load_node_config(directory / "bftkit.toml", ENGINES).keys.operator == ""
    node = NODE.replace('operator = ""', 'operator = "operator.key"')
    assert "there is no file" in only_problem(directory, node=node).message
    (directory / "operator.key").write_bytes(b"x")
    (directory / "operator.key").chmod(0o644)
    assert only_problem(directory, node=node).suggestion == f"chmod 600 {directory / 'operator.key'}"
    (directory / "operator.key").chmod(0o600)
    assert problems_in(directory, node=node) == []


# --- Structure ---------------------------------------------------------------------------------------------------


def test_missing_keys_and_tables_are_named(directory):
    text = GENESIS.replace('id = "testnet"', "").replace('name = "n3"', "")
    assert {problem.message for problem in problems_in(directory, genesis=text)} == {
        '[cluster] lacks the key "id"',
        '[[members]] lacks the key "name"',
    }
    found = problems_in(directory, node="[runtime]\n")
    assert 'the file lacks the table "node"' in {problem.message for problem in found}


def test_unknown_tables_are_refused(directory):
    problem = only_problem(directory, node=NODE.replace("[metrics]", "[metric]").replace('\naddress = ""', ""))
    assert (problem.key, problem.suggestion) == ("metric", 'did you mean "metrics"?')
    assert problem.source == "[metric]"


@pytest.mark.parametrize(
    ("text", "message"),
    [
        ("node = 3", "[node] must be a table"),
        ('[node]\nname = "n0"\ngenesis = ["x"]', "genesis must be a string, not an array"),
        ('[node]\nname = "n0"\n[runtime]\nworkers = true', 'workers must be an integer or "auto"'),
        ('[node]\nname = "n0"\n[runtime]\nworkers = 257', 'workers must be from 0 to 256, or "auto"'),
        (
            '[node]\nname = "n0"\nlog_level = "warnning_"',
            'log_level must be one of "debug", "info", "warning", "error"',
        ),
        ('[node]\nname = "n0"\n[metrics]\naddress = "here"', 'an address must be "host:port"'),
        ('[node]\nname = "n0"\ndata = ""', "a path must not be empty"),
    ],
)
def test_values_of_the_wrong_kind(directory, text, message):
    assert message in only_problem(directory, node=text).message


def test_members_must_be_an_array(directory):
    text = GENESIS[: GENESIS.index("[[members]]")] + "[members]\nx = 1\n"
    assert (
        "must be an array of tables, each starting with [[members]]" in problems_in(directory, genesis=text)[0].message
    )


def test_options_that_the_engine_does_not_know_are_refused(directory):
    text = GENESIS.replace("[engine_options]", "[engine_options]\ntimeout = 5\nwindow = 1.5")
    found = {problem.key: problem for problem in problems_in(directory, genesis=text)}
    assert set(found) == {"engine_options.timeout", "engine_options.window"}
    assert found["engine_options.timeout"].suggestion == 'did you mean "timeout_ms"?'


def test_a_problem_found_by_the_engine_is_reported_at_the_key(directory):
    problem = only_problem(directory, genesis=GENESIS.replace("[engine_options]", "[engine_options]\nwindow = 9999"))
    assert problem.key == "engine_options.window"
    assert "window must not exceed timeout_ms" in problem.message


def test_a_command_must_fit_into_a_batch(directory):
    problem = only_problem(directory, genesis=GENESIS.replace("max_batch_bytes = 524288", "max_batch_bytes = 2048"))
    assert problem.key == "limits.max_command_bytes"


@pytest.mark.parametrize(
    ("text", "line"), [("[node]\nname = \n", 2), ("[node\n", 1), ('[node]\nname = "n0', 2), ("a = 1\na = 2\n", 2)]
)
def test_a_mistake_of_syntax_has_a_place(directory, text, line):
    problem = only_problem(directory, node=text)
    assert problem.message.startswith("invalid TOML: ")
    assert problem.line == line
    assert problem.source == text.split("\n")[line - 1]


def test_files_that_cannot_be_read(directory, tmp_path):
    (problem,) = check_files([tmp_path / "nothing.toml"], ENGINES)
    assert "cannot be read" in problem.message
    (directory / "bftkit.toml").write_bytes(b"\xff\xfe")
    (problem,) = check_files([directory / "bftkit.toml"], ENGINES)
    assert "not UTF-8" in problem.message
    with pytest.raises(ConfigurationError, match="cannot be read"):
        load_genesis(tmp_path / "nothing.toml", ENGINES)


@given(st.binary(max_size=60))
def test_no_bytes_make_the_loader_fail(tmp_path_factory, data):
    path = tmp_path_factory.mktemp("any") / "bftkit.toml"
    path.write_bytes(data)
    assert check_files([path], ENGINES)


# --- The node and its keys ---------------------------------------------------------------------------------------


def test_the_node_must_be_a_member(directory):
    problem = only_problem(directory, node=NODE.replace('name = "n0"', 'name = "n7"'))
    assert problem.key == "node.name"
    assert 'no member "n7"' in problem.message


def test_the_genesis_must_be_there(directory):
    problem = only_problem(directory, node=NODE.replace('genesis = "genesis.toml"', 'genesis = "../x.toml"'))
    assert problem.key == "node.genesis"


@pytest.mark.parametrize("mode", [0o644, 0o604, 0o620])
@pytest.mark.parametrize("name", ["consensus", "tls_key"])
def test_private_keys_are_for_their_owner_only(directory, name, mode):
    file = directory / "keys" / {"consensus": "consensus.key", "tls_key": "certificate.key"}[name]
    file.chmod(mode)
    problem = only_problem(directory)
    assert problem.key == f"keys.{name}"
    assert problem.suggestion == f"chmod 600 {file}"


def test_certificates_may_be_read_by_all(directory):
    (directory / "keys" / "certificate.pem").chmod(0o644)
    assert problems_in(directory) == []


def test_without_tls_only_the_consensus_key_is_needed(directory):
    for name in ("consensus.key", "certificate.key", "certificate.pem"):
        (directory / "keys" / name).unlink()
    assert {problem.key for problem in problems_in(directory)} == {
        "keys.consensus",
        "keys.tls_key",
        "keys.tls_certificate",
    }
    insecure = render_node(NodeFile(node=NodeSection(name="n0"), runtime=RuntimeSection(insecure=True)))
    assert only_problem(directory, node=insecure).key == "keys.consensus"


# --- Directories -----------------------------------------------------------------------------------------------------


def test_a_directory_stands_for_the_files_in_it(directory):
    (directory / "bftkit.toml").rename(directory / "keys" / "bftkit.toml")
    found = check_files([directory], ENGINES)
    assert {problem.file for problem in found} == {str(directory / "keys" / "bftkit.toml")}
    assert "node.genesis" in {problem.key for problem in found}


def test_an_empty_directory_is_a_problem(tmp_path):
    (problem,) = check_files([tmp_path], ENGINES)
    assert "contains no bftkit.toml" in problem.message


def test_a_mistake_in_the_genesis_is_reported_once(directory):
    (directory / "genesis.toml").write_text(GENESIS.replace('engine = "pbft"', 'engine = "paxos"'))
    assert len(check_files([directory, directory / "genesis.toml", directory / "bftkit.toml"], ENGINES)) == 1


def test_a_file_that_does_not_parse_has_no_content(tmp_path):
    path = tmp_path / "x.toml"
    path.write_text("= 1")
    problems: list = []
    assert ConfigFile(path, problems).content == {}
    assert len(problems) == 1


@pytest.mark.parametrize(
    ("address", "expected"),
    [
        ("127.0.0.1:7000", ("127.0.0.1", 7000)),
        ("[::1]:80", ("::1", 80)),
        ("node.example:65535", ("node.example", 65535)),
    ],
)
def test_addresses_are_split(address, expected):
    assert split_address(address) == expected


@pytest.mark.parametrize(
    "address", ["", "host", ":80", "host:", "::1:80", "host:0", "host:99999", "a b:80", "host:８０"]
)
def test_invalid_addresses_are_refused(address):
    with pytest.raises(ValueError, match="host:port"):
        split_address(address)


def test_limits_that_no_frame_holds_are_refused(directory):
    large = GENESIS.replace("max_batch_bytes = 524288", "max_batch_bytes = 4000000")
    assert only_problem(directory, genesis=large).key == "limits.max_batch_bytes"
    large = large.replace("max_command_bytes = 65536", "max_command_bytes = 2000000")
    assert [problem.key for problem in problems_in(directory, genesis=large)] == [
        "limits.max_batch_bytes",
        "limits.max_command_bytes",
    ]
    exact = GENESIS.replace("max_command_bytes = 65536", "max_command_bytes = 524288")
    assert only_problem(directory, genesis=exact).key == "limits.max_command_bytes"
