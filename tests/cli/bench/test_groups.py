"""`bftkit bench run` with sharded clusters."""

import json

import anyio
import pytest
from msgspec.structs import replace

from bftkit import Client
from bftkit.admin.processes.cluster import LocalCluster
from bftkit.admin.testnet import NewCluster, write_testnet
from bftkit.batteries.dictionary import Dict
from bftkit.bench import run as bench
from bftkit.bench.load.tally import APPLICATION, Tally
from bftkit.bench.own_load import fillers, puts
from bftkit.bench.running_cluster import RunningCluster
from bftkit.cli.main import FINE, UNSAFE, USAGE, run
from bftkit.core.shard_router import ShardRouter
from bftkit.errors import ConfigurationError
from bftkit.node.load_application import DEFAULT_APPLICATION
from tests.docs.pages import ROOT

TWO_GROUPS = ["--engine", "raft", "--replicas", "1", "--groups", "2"]


class LosesSecondStream(Tally):
    def apply(self, command):
        return b"" if command[3] == 1 else super().apply(command)


@pytest.fixture
def measure(capsys, monkeypatch):
    def measure(*arguments, code=FINE, seconds="1"):
        assert run(["bench", "run", "--seconds", seconds, *arguments, "--json"]) == code, capsys.readouterr()
        document = json.loads(capsys.readouterr().out)
        return document["error"] if code == USAGE else document["runs"][0]

    monkeypatch.setattr(bench, "WARM_UP_S", 0.1)
    monkeypatch.chdir(ROOT)  # workers import the applications from here
    return measure


@pytest.mark.slow
@pytest.mark.processes
@pytest.mark.network
def test_one_caller_reaches_all_groups_and_a_loss_in_one_is_found(measure, monkeypatch):
    monkeypatch.setattr(bench, "APPLICATION", "tests.cli.bench.test_groups:LosesSecondStream")
    found = measure(*TWO_GROUPS, "--callers", "1", code=UNSAFE)
    good, bad = found["verdicts"]
    assert good == {"group": 0, "lost": 0, "duplicated": 0, "unknown": 0, "equal_state": True}
    assert found["lost"] == bad["lost"] == found["committed"] // 2 > 0


@pytest.mark.slow
@pytest.mark.processes
@pytest.mark.network
def test_the_processor_time_of_the_workers_counts(measure, monkeypatch):
    monkeypatch.setattr(bench, "APPLICATION", "benchmarks.groups:BusyTally")
    found = measure(*TWO_GROUPS, "--outstanding", "10", seconds="3")
    assert (found["groups"], found["lost"], found["equal_state"]) == (2, 0, True)
    assert found["cpu_s_per_1000_tx"] > 0.8


@pytest.mark.slow
@pytest.mark.processes
@pytest.mark.network
def test_a_running_cluster_gets_each_key_in_its_group_and_keeps_none(measure, tmp_path):
    write_testnet(tmp_path, NewCluster(replicas=1, groups=2, engine="raft", base_port=0))
    there = ["--cluster", str(tmp_path)]

    async def size(group):
        async with Client.open(tmp_path, group=group, open_timeout_s=60) as client:
            return await client.call(Dict.size)

    with LocalCluster(tmp_path):
        assert anyio.run(size, 0) == anyio.run(size, 1) == 0
        whole = measure(*there, "--keys", "50", "--outstanding", "20")
        one = measure(*there, "--keys", "50", "--callers", "2", "--group", "1")
        assert anyio.run(size, 0) == anyio.run(size, 1) == 0
    assert [(each["group"], each["equal_state"]) for each in whole["verdicts"]] == [(0, True), (1, True)]
    assert [(each["groups"], each["refused"], each["changed_state"]) for each in (whole, one)] == [
        (2, 0, True),
        (1, 0, True),
    ]


def test_only_groups_with_commands_get_load(tmp_path):
    load, owner = puts(DEFAULT_APPLICATION, 1, 128), ShardRouter(2).group_of("bftkit-bench/0")
    shape = {"payload_bytes": 128, "submit": "batch", "outstanding": 1, "rate": None, "seconds": 1}
    plan = bench.RunPlan(engine="raft", replicas=1, groups=2, load=load, **shape)
    assert bench.load_config(plan, "net", tmp_path).groups == (owner,)
    assert bench.load_config(replace(plan, load=fillers(APPLICATION, 1, 128)), "net", tmp_path).groups == (0, 1)
    with pytest.raises(ConfigurationError, match="no command belongs to group"):
        bench.load_config(plan, "net", tmp_path, only=1 - owner)


def test_commands_without_a_key_are_written_only_to_a_named_group(tmp_path):
    write_testnet(tmp_path, NewCluster(replicas=1, groups=2, engine="raft", base_port=0))
    load = fillers(APPLICATION, 1, 128)
    RunningCluster(tmp_path, group=1).require_keys(load)
    with pytest.raises(ConfigurationError, match="with --group"):
        RunningCluster(tmp_path).require_keys(load)


@pytest.mark.parametrize(
    ("arguments", "reason"),
    [
        ("--groups 0", "at least 1"),
        ("--groups 257", "at most 256"),
        ("--groups 2 --processes 1", "own workers"),
        ("--groups 2 --cluster net", "describes a new cluster"),
        ("--group 2", "needs --cluster"),
    ],
)
def test_mistakes_are_explained_before_measuring(measure, arguments, reason):
    assert reason in measure(*arguments.split(), code=USAGE)
