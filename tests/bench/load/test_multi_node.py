"""Several nodes in one process."""

import pytest

from bftkit.admin.testnet import NewCluster, write_testnet
from bftkit.bench.load.multi_node import hosted_cluster, long_timeouts, main, process_count
from bftkit.bench.run import RunPlan, run_once
from bftkit.plugins import load_engine

PLAN = RunPlan(
    engine="raft", replicas=3, payload_bytes=128, submit="batch", outstanding=200, rate=None, seconds=1.0, processes=2
)


def test_small_groups_have_a_process_for_each_node_and_large_ones_share():
    assert [process_count(replicas) for replicas in (1, 3, 4)] == [1, 3, 4]
    assert process_count(1_000) < 1_000


def test_nodes_are_spread_evenly(tmp_path):
    write_testnet(tmp_path / "net", NewCluster(replicas=5, engine="raft", base_port=0))
    assert list(hosted_cluster(tmp_path / "net", 2).nodes) == ["n0", "n1"]
    assert len(hosted_cluster(tmp_path / "net", 5).nodes) == 5
    assert len(hosted_cluster(tmp_path / "net", 9).nodes) == 5


def test_nodes_that_share_processes_are_patient():
    assert long_timeouts(load_engine("raft")) == {"election_timeout_ms": 3_000}
    assert long_timeouts(load_engine("pbft")) == {"view_timeout_ms": 10_000}


def test_nodes_that_cannot_start_are_refused_as_single_ones_are(tmp_path, capsys):
    assert main([str(tmp_path / "nowhere")]) == 2
    assert "refused" in capsys.readouterr().err


@pytest.mark.slow
@pytest.mark.processes
@pytest.mark.network
@pytest.mark.timeout(120)
def test_nodes_that_share_a_process_hold_the_same_as_others():
    figures = run_once(PLAN, lambda event: None, alone_s=0.1)
    assert (figures.mode, figures.processes, figures.tls) == ("clients", 2, True)
    assert figures.low_load_latency_ms is not None
    assert figures.committed > 0
    assert (figures.lost, figures.duplicated, figures.equal_state) == (0, 0, True)
