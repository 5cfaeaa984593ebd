"""Benchmarks on Dask workers, which are threads of this process. tests/outside has them on separate hosts."""

import json
import socket
import sys
import time
from contextlib import contextmanager

import psutil
import pytest
from distributed import Client, LocalCluster

from bftkit.bench.experiment.faults import parse_fault
from bftkit.bench.experiment.network import even_network
from bftkit.bench.plan import CROWDED_TIMEOUT_MS
from bftkit.bench.real.machines import cluster as clusters
from bftkit.bench.real.machines.cluster import Cluster, leased_cluster, one_for_each_machine
from bftkit.bench.real.machines.dask_machine import MachineLost
from bftkit.bench.real.machines.host import Host
from bftkit.bench.real.on_cluster import ClusterPlan, measure_on
from bftkit.cli.main import FINE, USAGE, run
from bftkit.errors import ConfigurationError, NotReady

pytestmark = [pytest.mark.processes, pytest.mark.network, pytest.mark.timeout(600)]

SLEEPER = [sys.executable, "-I", "-S", "-c", "import time; time.sleep(600)"]
LOAD = {"engine": "raft", "payload_bytes": 128, "outstanding": 20, "envelope": 10, "rate": None}


@contextmanager
def dask_client(workers):
    options = {"threads_per_worker": 1, "processes": False, "protocol": "tcp", "dashboard_address": "127.0.0.1:0"}
    with LocalCluster(n_workers=workers, host="127.0.0.1", **options) as local, Client(local) as client:
        yield client


@pytest.fixture(scope="module")
def client():
    with dask_client(2) as client:
        yield client


@pytest.fixture(autouse=True)
def nothing_is_left(tmp_path):
    before = set(psutil.Process().children(recursive=True))
    yield
    assert (set(psutil.Process().children(recursive=True)) - before, [*tmp_path.glob("bftkit-*")]) == (set(), [])


def agents():
    return [each for each in psutil.Process().children() if "machines.agent" in " ".join(each.cmdline())]


@pytest.mark.slow
def test_a_chain_runs_across_two_machines_with_emulated_links_and_faults(client, tmp_path):
    network = even_network(link_ms=10).with_machines(uplink_mbit=(50,), downlink_mbit=(50,))
    faults = tuple(map(parse_fault, ["partition:n0@0-0.3", "kill:n1@0.5-0.8"]))
    plan = ClusterPlan(**LOAD, validators=2, seconds=1, network=network, faults=faults, generators=2, cores=(1, 1))
    with leased_cluster(client, [*client.nthreads()], tmp_path, print) as cluster:
        found = measure_on(cluster, print, plan)
        assert [[*each.iterdir()] for each in tmp_path.iterdir()] == [[], []]
    assert (found.hosts, found.is_safe, found.equal_state) == (("127.0.0.1", "127.0.0.1"), True, True)
    assert [event.kind for event in found.events] == ["partition", "heal", "kill", "restart"]
    assert found.committed > 0
    assert len(found.generator_hosts) == 2


@pytest.mark.slow
@pytest.mark.parametrize("load", ["--workload signed --callers 8", "--workload ycsb-a --records 10"])
def test_the_command_takes_one_worker_of_a_machine_and_names_it(client, tmp_path, capsys, monkeypatch, load):
    monkeypatch.chdir(tmp_path)
    options = f"--engine raft --validators 1,2 --seconds 1 --json --dask {client.scheduler.address} --dir {tmp_path}"
    assert run(["bench", "run", *options.split(), *load.split()]) == FINE
    found = json.loads(capsys.readouterr().out)
    assert [each["hosts"] for each in found["runs"]] == [["127.0.0.1"], ["127.0.0.1"] * 2]
    assert [each["name"] for each in found["environment"]["machines"]] == [socket.gethostname()]
    assert "validators have shared machines" in " ".join(found["notes"])


def test_a_directory_that_a_machine_lacks_is_named(client, tmp_path, capsys):
    assert run(["bench", "run", "--dask", client.scheduler.address, "--dir", str(tmp_path / "none")]) == USAGE
    assert "none on 127.0.0.1: No such file" in " ".join(capsys.readouterr().err.split())


@pytest.mark.slow
def test_a_machine_whose_lease_is_not_renewed_clears_itself_for_the_next_benchmark(client, tmp_path, monkeypatch):
    worker, _ = client.nthreads()
    monkeypatch.setattr(clusters, "LEASE_S", 15)
    first = Cluster(client, [worker])
    first.take(tmp_path, print)
    first.machines[0].ask(Host.start, "sleeper", SLEEPER)
    monkeypatch.setattr(clusters, "LEASE_S", 0.1)
    with pytest.raises(ConfigurationError, match=r"another benchmark runs on 127\.0\.0\.1"):
        Cluster(client, [worker]).take(tmp_path, print)

    monkeypatch.setattr(clusters, "LEASE_S", 100)
    first._renewals[0].cancel()  # as when the command is killed
    with leased_cluster(client, [worker], tmp_path, print):
        assert len([*tmp_path.iterdir()]) == len(agents()) == 1
        assert not agents()[0].children()
        with pytest.raises(MachineLost):
            first.machines[0].ask(Host.check)


def test_the_exit_of_a_program_and_of_the_agent_are_reported_with_the_machine(client, tmp_path):
    worker, _ = client.nthreads()
    with leased_cluster(client, [worker], tmp_path, print) as cluster:
        (machine,) = cluster.machines

        def keep_checking():
            while True:
                machine.check()
                time.sleep(0.05)

        machine.tell(Host.start, "quitter", [*SLEEPER[:-1], "raise SystemExit('enough')"])
        with pytest.raises(NotReady, match=r"on 127\.0\.0\.1, quitter ended with code 1: enough"):
            keep_checking()
        agents()[0].kill()
        with pytest.raises(MachineLost, match=r"the machine 127\.0\.0\.1 is lost"):
            keep_checking()


def test_machines_are_sorted_by_address_and_must_reach_each_other():
    workers = ["tls://192.0.2.10:1", "tls://192.0.2.9:3", "tls://192.0.2.9:2"]
    assert one_for_each_machine(workers) == ["tls://192.0.2.9:2", "tls://192.0.2.10:1"]
    with pytest.raises(ConfigurationError, match=r"reach the worker tls://127\.0\.0\.1:4"):
        one_for_each_machine([*workers, "tls://127.0.0.1:4"])
    with pytest.raises(ConfigurationError, match="needs an IP address"):
        one_for_each_machine(["tls://node1:4"])


def test_timeouts_are_raised_only_if_one_machine_is_crowded():
    def timeout_ms(cores):
        return ClusterPlan(**LOAD, validators=16, seconds=1, cores=cores).settings()["leader_timeout_ms"]

    assert timeout_ms((1, 1, 1, 1)) < timeout_ms((64, 1)) == CROWDED_TIMEOUT_MS
