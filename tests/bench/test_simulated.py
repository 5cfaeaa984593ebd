"""Latency in virtual time: measured in link delays, and reproducible."""

import json

import pytest

from bftkit.bench.simulated import SimulatedPlan, simulate_run
from bftkit.cli.main import FINE, UNREACHABLE, run


def test_a_request_costs_delays_of_a_link_and_nothing_else():
    near, far = (simulate_run(SimulatedPlan(engine="pbft", replicas=4, link_ms=ms, sync_ms=0.0)) for ms in (5.0, 50.0))
    # A request, a batch, PRE-PREPARE, PREPARE, COMMIT and an answer; the leader needs no word of its own.
    assert 5.0 <= near.link_delays <= 6.5
    assert far.latency_ms.p50 == pytest.approx(10 * near.latency_ms.p50, rel=0.2)
    assert min(near.committed, far.committed) > 0


def test_simulated_figures_are_reproducible_and_marked_as_such(capsys):
    arguments = ["bench", "simulate", "--engine", "raft,pbft", "--replicas", "3", "--json"]
    assert run(arguments) == FINE
    first = capsys.readouterr().out
    assert run(arguments) == FINE
    assert capsys.readouterr().out == first
    document = json.loads(first)
    assert document["mode"] == "simulated"
    assert [(each["engine"], each["throughput_tx_s"] > 0) for each in document["runs"]] == [("raft", True)]
    assert [each["engine"] for each in document["left_out"]] == ["pbft"]


def test_links_may_be_too_slow_for_an_engine(capsys):
    assert run(["bench", "simulate", "--engine", "raft", "--replicas", "3", "--link-ms", "5000"]) == UNREACHABLE
    assert "timeouts" in capsys.readouterr().err
