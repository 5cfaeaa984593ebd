"""Ablations computed from invented runs."""

import json

import pytest
from msgspec.structs import replace

from benchmarks import ablation
from benchmarks.ablation import (
    ablation_notes,
    ablation_page,
    ablation_table,
    chosen_changes,
    compared,
    main,
    run_changed,
)
from benchmarks.variants import CHANGES
from bftkit.bench.results import Latency
from bftkit.bench.run import RunPlan
from bftkit.cli.main import FINE, UNSAFE, USAGE
from bftkit.errors import ConfigurationError
from tests.bench.report.measured import ENVIRONMENT, made_up as single_run
from tests.bench.report.reader import Reader


def made_up(throughput, *, low_load=1.0, lost=0):
    """Return the figures of a run."""
    return single_run(
        throughput_tx_s=throughput, latency_ms=Latency(10.0), low_load_latency_ms=Latency(low_load), lost=lost
    )


def test_a_change_is_compared_with_its_neighbours(monkeypatch):
    # The machine gets slower all the time; what the change does is the same.
    defaults = [made_up(1000.0), made_up(800.0), made_up(600.0)]
    changed = [("tls", made_up(1800.0)), ("fsync", made_up(700.0, low_load=None))]
    monkeypatch.setattr(ablation, "FEWEST_RUNS", 2)
    figures = compared(defaults, changed)
    tls, fsync = figures["changes"]
    assert (tls["throughput_ratio"], fsync["throughput_ratio"]) == (2.0, 1.0)
    assert figures["noise"] == pytest.approx(800 / 600 - 1)
    assert (tls["beyond_noise"], fsync["beyond_noise"]) == (True, False)
    assert (tls["low_load_p50_ms"], fsync["low_load_p50_ms"]) == (1.0, None)
    _, rows, _ = ablation_table(figures)
    assert [(row[0], row[2]) for row in rows] == [("nothing", ""), ("tls", "200% "), ("fsync", "100%~")]
    assert ablation_notes(figures)[0].startswith("~ ")


def test_with_few_runs_the_noise_is_unknown():
    """With a single run, a change without any effect seems to have one in half of the cases."""
    figures = compared([made_up(100.0), made_up(101.0)], [("tls", made_up(150.0))])
    assert figures["changes"][0]["beyond_noise"] is None
    assert ablation_table(figures)[1][1][2] == "149%?"
    assert "--repeat" in ablation_notes(figures)[0]
    many = compared([made_up(100.0), made_up(101.0)] * 3 + [made_up(100.0)], [("tls", made_up(150.0))] * 6)
    assert many["changes"][0]["beyond_noise"] is True


def test_replies_that_take_longer_than_a_run_are_marked():
    slow = replace(made_up(0.0), latency_ms=Latency())
    figures = compared([made_up(100.0)] * 2, [("envelopes", slow)])
    assert figures["changes"][0]["too_short"] is True
    assert ablation_table(figures)[1][1][2] == "0%!"
    assert "more --seconds" in ablation_notes(figures)[0]


def test_repeats_of_a_change_are_combined():
    defaults = [made_up(100.0)] * 4
    runs = [("tls", made_up(value)) for value in (90.0, 300.0, 110.0)]
    (line,) = compared(defaults, runs)["changes"]
    assert line["throughput_ratios"] == [0.9, 3.0, 1.1]
    assert (line["throughput_ratio"], line["throughput_tx_s"], line["committed"]) == (1.1, 110.0, 3000)


def test_changes_that_do_not_apply_to_an_engine_are_left_out():
    names, left_out = chosen_changes("hotstuff", [])
    assert [*names, "pipelining"] == [*(name for name in CHANGES if name != "pipelining"), "pipelining"]
    assert [each["name"] for each in left_out] == ["pipelining"]
    assert chosen_changes("pbft", ["tls", "fsync"]) == (["tls", "fsync"], [])
    with pytest.raises(ConfigurationError, match="has no option"):
        chosen_changes("hotstuff", ["pipelining"])


@pytest.fixture
def measured(monkeypatch):
    """The measured changes in order, and the commands that each loses."""
    seen, lost = [], {}

    def run_changed(plan, change, directory):
        seen.append(change)
        return made_up(100.0, lost=lost.get(change, 0))

    monkeypatch.setattr(ablation, "run_changed", run_changed)
    return seen, lost


def test_the_default_stands_around_each_change(measured, capsys):
    seen, lost = measured
    assert main(["--only", "tls,fsync", "--repeat", "2", "--json"]) == FINE
    assert seen == ["", "tls", "", "fsync", "", "tls", "", "fsync", ""]
    document = json.loads(capsys.readouterr().out)
    assert (document["mode"], document["engine"], document["repeats"]) == ("clients", "pbft", 2)
    assert [line["name"] for line in document["changes"]] == ["tls", "fsync"]
    lost["fsync"] = 1
    assert main(["--only", "tls,fsync"]) == UNSAFE
    assert "NO" in capsys.readouterr().out


def test_an_unknown_change_is_refused_before_anything_is_measured(measured, capsys):
    assert main(["--only", "tls,safety"]) == USAGE
    assert "there is no change safety" in capsys.readouterr().err
    assert measured[0] == []


def test_the_changes_can_be_listed(measured, capsys):
    assert main(["--list"]) == FINE
    names = [line.split()[0] for line in capsys.readouterr().out.splitlines() if not line.startswith(" ")]
    assert names == ["change", *CHANGES]
    assert measured[0] == []


def test_a_page_has_a_bar_for_each_value_that_is_known():
    default = {"throughput_tx_s": 100.0, "low_load_p50_ms": None}
    change = {"name": "tls", "what": "plain <text>", "throughput_tx_s": 200.0, "low_load_p50_ms": 1.5}
    said = {"engine": "raft", "replicas": 3, "payload_bytes": 128, "outstanding": 6_400, "noise": 0.1}
    read = Reader(ablation_page({**said, "default": default, "changes": [change], "environment": ENVIRONMENT}))
    assert {"default", "tls", "100", "200", "1.5"} <= set(read.drawn)
    assert "plain <text>" in read.text


@pytest.mark.slow
@pytest.mark.processes
@pytest.mark.network
@pytest.mark.timeout(120)
def test_changed_nodes_run_alone_in_a_process_and_together():
    load = {"payload_bytes": 128, "submit": "batch", "outstanding": 200, "rate": None, "seconds": 1.0}
    figures = run_changed(RunPlan(engine="raft", replicas=3, processes=2, **load), "fsync")
    assert (figures.processes, figures.fsync, figures.tls) == (2, False, True)
    assert figures.committed > 0
    assert (figures.lost, figures.duplicated, figures.equal_state) == (0, 0, True)
