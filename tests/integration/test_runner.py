"""Each check that the plans share can fail a run."""

import json

import pytest

from bftkit.testing.linearizability import Operation
from tests.integration.__main__ import PLANS, main
from tests.integration.proxied_cluster import ProxiedCluster
from tests.integration.runner import SAFE_OUTCOME, Plan, Run


@pytest.mark.parametrize(
    "defect",
    [{}, {"lost": 1}, {"executed_twice": 1}, {"unknown": 1}, {"equal_state": False}, {"tls": False}, {"fsync": False}],
    ids=str,
)
def test_an_unsafe_outcome_fails_the_run(defect, tmp_path):
    run = Run(tmp_path)
    run.check_load(SAFE_OUTCOME | defect)
    assert run.problems.keys() == defect.keys()


class CrashingCluster(ProxiedCluster):
    def command(self, name):
        return ["echo", "Traceback"]


class BrokenPlan(Plan, frozen=True):
    replicas: int = 4

    def execute(self, run):
        run.history.operations.append(Operation(0, 1, 2, ("get",), (0, b"never written"), "key", None))
        cluster = CrashingCluster(run.directory, engine="raft", replicas=self.replicas)
        with run.running(cluster):
            cluster._running["n0"].wait()
            raise TimeoutError


def test_an_aborted_run_still_reports_its_nodes_and_its_history(tmp_path, monkeypatch, capsys):
    monkeypatch.setitem(PLANS, "broken", BrokenPlan)
    assert main(["broken", "--replicas", "1", "--directory", str(tmp_path)]) == 4
    (report,) = json.loads(capsys.readouterr().out)
    assert report["plan"] == {"replicas": 1}
    assert report["problems"].keys() == {"aborted", "exits", "logs", "linearizable", "unread_keys"}
