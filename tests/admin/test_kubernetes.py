"""The values and secrets of the Helm chart. `tests/outside/test_helm_chart.py` tries the chart itself."""

import re
import shutil
from base64 import b64encode

import pytest

from bftkit.admin.kubernetes import SECRET_BYTES, tolerated_disruptions, write_chart_files
from bftkit.admin.observers import new_observer
from bftkit.cli.main import FINE, USAGE, run
from bftkit.core.quorum import FaultModel, Quorum
from bftkit.errors import ConfigurationError
from bftkit.plugins import load_engine
from tests.admin.lost_volume import bind_a_second_volume, start_on_an_empty_volume
from tests.app.export.shop import END, HEADER, write_lines


@pytest.fixture
def prod(tmp_path):
    assert run(["cluster", "new", str(tmp_path / "prod"), "--kubernetes", "--namespace", "shop"]) == FINE
    return tmp_path / "prod"


def test_secrets_are_private_and_lack_the_keys_of_operator_and_authority(prod):
    secrets, values = prod / "kubernetes/secrets.yaml", prod / "kubernetes/values.yaml"
    assert secrets.stat().st_mode & 0o077 == 0
    for key in prod.rglob("*.key"):
        text, stays = b64encode(key.read_bytes()).decode(), ("operator", "authority", "client")
        assert secrets.read_text().count(text) == (key.relative_to(prod).parts[0] not in stays), key
        assert text not in values.read_text()


@pytest.mark.parametrize(("rows", "copies"), [(1, 4), (30, 0)])
def test_only_a_small_initial_state_is_in_the_secrets(tmp_path, rows, copies):
    lines = ({"table": "entries", "key": str(number), "value": "x" * 50_000} for number in range(rows))
    file = write_lines(tmp_path / "file", [HEADER, *lines, END])
    assert run(["cluster", "new", str(tmp_path / "prod"), "--kubernetes", "--initial-state", str(file)]) == FINE
    assert (tmp_path / "prod/kubernetes/secrets.yaml").read_text().count("start.backup") == copies


def test_a_member_that_has_run_refuses_an_empty_volume():
    assert start_on_an_empty_volume() is None


def test_only_the_first_volume_is_bound_also_if_an_answer_is_lost():
    assert bind_a_second_volume() is None


def test_the_budget_holds_for_each_engine_that_the_group_can_change_to():
    for members in range(1, 14):
        engines = [each for each in map(load_engine, ("raft", "pbft", "hotstuff")) if members >= each.smallest_cluster]
        least = min(Quorum.of(each.fault_model, members).faults for each in engines)
        assert {tolerated_disruptions(each.fault_model, members) for each in engines} == {least}
    assert tolerated_disruptions(FaultModel.CRASH, 5) == 1


@pytest.mark.parametrize(
    ("options", "words"),
    [
        ("--kubernetes --member db1=10.0.0.1", "without a host"),
        ("--kubernetes --member kubernetes", "is reserved"),
        ("--kubernetes --member a --member a", "twice"),
        ("--kubernetes --id my_shop", "hyphens"),
        ("--kubernetes --namespace a.b", "invalid namespace"),
        ("--namespace shop", "needs --kubernetes"),
        ("", "--member"),
    ],
)
def test_a_cluster_that_cannot_run_is_not_written(tmp_path, capsys, options, words):
    assert run(["cluster", "new", str(tmp_path / "prod"), *options.split()]) == USAGE
    assert words in " ".join(capsys.readouterr().err.split()) and not (tmp_path / "prod").exists()


@pytest.mark.full
@pytest.mark.parametrize(
    ("spoil", "words"),
    [
        (lambda prod: shutil.rmtree(prod / "n1"), "would remove its pod"),
        (lambda prod: (prod / "n1/keys/consensus.key").unlink(), "does not support remote signers"),
        (lambda prod: (prod / "n1/keys/notes").write_bytes(bytes(SECRET_BYTES)), "notes is too large"),
        (lambda prod: new_observer(prod / "o1", prod, ["a:1"], address="b:1"), "prod-o1-0.prod.shop.svc:27101"),
        (lambda prod: new_observer(prod / "o1", prod, ["a:1"], address="prod-n0-0.prod.shop.svc:27101"), "both"),
    ],
)
def test_a_directory_that_fits_no_pod_changes_no_file(prod, spoil, words):
    before = {file: file.read_bytes() for file in prod.glob("kubernetes/*.yaml")}
    spoil(prod)
    with pytest.raises(ConfigurationError, match=words):
        write_chart_files(prod)
    assert before == {file: file.read_bytes() for file in before}


def test_members_out_of_reach_are_an_error_unless_offline(prod, capsys):
    genesis = prod / "client/genesis.toml"  # no test may wait for a name server
    genesis.write_text(
        re.sub(r'client_address = "prod-n(.).*', r'client_address = "127.0.0.1:1\1"', genesis.read_text())
    )
    assert run(["cluster", "kubernetes", str(prod), "--timeout", "0.1"]) != FINE
    assert "--offline" in capsys.readouterr().err
    assert run(["cluster", "kubernetes", str(prod), "--offline"]) == FINE
    assert "prod-n3-0 n3 new" in " ".join(capsys.readouterr().out.split())
