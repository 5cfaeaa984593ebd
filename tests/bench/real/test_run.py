"""`bftkit bench run` with real processes, links and faults."""

import json

import psutil
import pytest

from bftkit.bench.real import run as real, testnet
from bftkit.bench.real.messages import Counters, Status
from bftkit.bench.results import Traffic
from bftkit.cli.main import FINE, run

pytestmark = [pytest.mark.processes, pytest.mark.network, pytest.mark.timeout(600)]


@pytest.fixture
def measure(capsys, tmp_path):
    def measure(options, *faults):
        arguments = [*options.split(), *(f"--fault={fault}" for fault in faults)]
        assert (
            run(["bench", "run", "--json", "--rate", "50", "--envelope", "10", f"--dir={tmp_path}", *arguments]) == FINE
        )
        (found,) = json.loads(capsys.readouterr().out)["runs"]
        assert (found["equal_state"], found["unknown"], found["faults"]) == (True, 0, list(faults))
        assert (found["lost"], found["duplicated"], [*tmp_path.iterdir()]) == (0, 0, [])
        commands = [each.as_dict(["cmdline"], ad_value=[])["cmdline"] for each in psutil.Process().children()]
        assert not [each for each in commands if "bftkit.bench.real.member" in each]
        return found

    return measure


def status(height, work):
    counters = Counters([0, 0, work, 0, 0, 0, 0, 100 * work, 0, 0, 0, 0, 200 * work, 0, 0], 2 * work, calls=3 * height)
    return Status(height=height, app_hash=b"", engine="", leader=None, peers=1, counters=counters, counts=None)


def test_the_work_of_each_member_counts_for_its_own_blocks():
    before = {0: status(10, 100), 1: status(10, 50)}
    costs = real.costs_per_block(before, {0: status(30, 300), 1: status(20, 100)}, 100, 500)
    assert (costs["messages_per_block"], costs["signatures_per_block"], costs["payloads_per_block"]) == (15, 30, 300)
    assert costs["bytes_per_decision"] == Traffic(1500, 0, 0)
    assert costs["wire_bytes_per_byte"].engine == 2
    assert real.costs_per_block(before, {0: status(30, 300)}, 100, 500) == {}


@pytest.mark.slow
def test_a_chain_is_checked_after_a_swap_and_after_all_members_were_killed(measure):
    found = measure("--engine raft --validators 2 --seconds 1", "engine:pbft@0", "kill:n0+n1@0.5")
    assert {(event["kind"], event["target"]) for event in found["events"]} == {("swap", "pbft"), ("kill", "n0+n1")}
    assert found["committed"] > 0


@pytest.mark.slow
def test_signed_transactions_are_counted_once_despite_a_swap_and_a_killed_mempool(capsys, tmp_path):
    options = "--workload signed --callers 20 --validators 2 --workers 1 --depth 4 --seconds 1"
    faults = "--fault=engine:raft@0", "--fault=kill:n0@0.5"
    assert run(["bench", "run", "--json", f"--dir={tmp_path}", *options.split(), *faults]) == FINE
    (found,) = json.loads(capsys.readouterr().out)["runs"]
    assert (found["workload"], found["equal_state"], found["unknown"]) == ("signed", True, 0)
    assert found["committed"] >= 20


@pytest.mark.slow
def test_a_leader_sends_no_more_than_its_uplink_carries(capsys, tmp_path):
    options = "--engine raft --validators 3 --term-ms 600000 --uplink-mbit 4 --downlink-mbit 50 --jitter-ms 1"
    load = "--payload 4096 --envelope 2 --outstanding 4 --seconds 2"
    assert run(["bench", "run", "--json", f"--dir={tmp_path}", *options.split(), *load.split()]) == FINE
    (found,) = json.loads(capsys.readouterr().out)["runs"]
    assert (found["uplink_mbit"], found["equal_state"]) == (4, True)
    assert found["uplink_share"] < 0.55  # each byte goes to two peers


def test_a_member_that_ends_by_itself_fails_the_run(monkeypatch, tmp_path, capsys):
    monkeypatch.setattr(testnet, "KEY_FILE", "elsewhere.key")
    assert run(["bench", "run", "--validators", "1", f"--dir={tmp_path}"]) != FINE
    assert "n0 ended with code 1: bftkit.errors.ConfigurationError" in capsys.readouterr().err
    assert not [*tmp_path.iterdir()]


@pytest.mark.slow
def test_calls_cross_delayed_links_and_their_messages_are_counted(measure):
    found = measure("--engine pbft --link-ms 50 --seconds 4")
    assert found["latency_ms"]["p50"] >= 6 * 49  # call, block, pre-prepare, prepare, commit, finality vote, reply
    assert [sample["t_s"] for sample in found["timeline"]] == [step / 2 for step in range(1, 9)]
    messages, size = found["messages_per_decision"], found["bytes_per_decision"]
    assert messages["ordering"] > messages["spreading"] > 0
    assert size["spreading"] / messages["spreading"] > 10 * 128 > size["ordering"] / messages["ordering"]


@pytest.mark.slow
def test_every_kind_of_fault_ends_in_a_verdict(measure):
    faults = "partition:n0+n1@0-3", "equivocate:leader@4-5", "engine:raft@5", "slow:leader:50@6-7", "stop:follower@7-8"
    options = "--power 2:2:1:2 --workers 1 --link-ms 20 --seconds 12"
    found = measure(options, *faults, "kill:n3@9", "restart:n3@10", "stop:n1@11")
    kinds = [event["kind"] for event in found["events"]]
    kinds.remove("swap")
    assert " ".join(kinds) == "partition heal equivocate heal slow heal stop resume kill restart stop"
    assert found["latency_ms"]["p50"] >= 6 * 19
    cut, healed = (event["t_s"] for event in found["events"][:2])
    assert not any(sample["throughput_tx_s"] for sample in found["timeline"] if cut + 2 < sample["t_s"] < healed)


@pytest.mark.slow
def test_a_kill_hits_the_leader_and_no_other_of_sixteen(measure, monkeypatch):
    leaders, down, take_down = set(), [], real.RealRun._take_down

    def watched(self, members, *, kill):
        leaders.update(self._testnet.keys.index(each.leader) for each in self._client.statuses.values() if each.leader)
        take_down(self, members, kill=kill)
        down.extend(set(range(16)) - self._testnet.running)

    monkeypatch.setattr(real.RealRun, "_take_down", watched)
    found = measure("--engine raft --validators 16 --network five-regions --seconds 6", "kill:leader@1")
    (victim,) = down
    assert ([event["target"] for event in found["events"]], victim in leaders) == ([f"n{victim}"], True)


@pytest.mark.slow
def test_the_leader_is_placed_and_the_block_size_applies(measure):
    found = measure("--network five-regions --leader-region tokyo --block-size 2000 --seconds 3", "slow:leader:200@2")
    assert found["topology"]["members"][int(found["events"][0]["target"][1:])] == "tokyo"
    assert found["payloads_per_block"] <= 12
