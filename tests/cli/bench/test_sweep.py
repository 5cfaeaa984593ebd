"""Experiment files, axes, and sweeps that are saved and resumed."""

import json
import subprocess
import sys
from pathlib import Path

import pytest

from bftkit.bench.real import run as bench
from bftkit.cli.bench.experiment import CLASSICS
from bftkit.cli.main import CHECK_FAILED, FINE, UNSAFE, USAGE, run
from bftkit.errors import NotReady
from bftkit.testing.violation import Violation
from tests.bench.report.measured import made_up

pytestmark = pytest.mark.usefixtures("in_empty_directory")

SWEEP = ["bench", "run", "--rate", "10,20", "--repeat", "2"]


class Runs(list):
    """The plans that were measured, with invented figures. The run with the number `fails_at` raises `error`."""

    fails_at, error = -1, KeyboardInterrupt

    def __call__(self, plan, *arguments, **keywords):
        if len(self) == self.fails_at:
            self.fails_at = -1
            raise self.error
        self.append(plan)
        return made_up(**plan.settings(), mode="simulated" if keywords else "real", throughput_tx_s=len(self))


@pytest.fixture
def plans(monkeypatch):
    monkeypatch.setattr(bench, "run_once", found := Runs())
    monkeypatch.setattr("bftkit.cli.bench.simulate.simulate_run", found)
    return found


def test_each_setting_is_an_axis_where_it_applies_and_is_recorded(plans, capsys):
    words = "--engine pbft,hotstuff --option rules=jolteon,three_chain --power equal,zipf"
    words += " --limit block_interval_ms=2,4 --block-size 20000 --workers 1 --json"
    assert run(["bench", "run", *words.split()]) == FINE
    runs = json.loads(capsys.readouterr().out)["runs"]
    assert [(each["protocol"], each["limits"], each["power"]) for each in runs] == [
        (name, {"block_interval_ms": ms}, power)
        for name in ("PBFT with signatures", "Stable-leader Jolteon", "Stable-leader HotStuff")
        for ms in (2, 4)
        for power in (None, "zipf")
    ]
    assert {(each["block_size"], each["workers"]) for each in runs} == {(20_000, 1)}
    assert plans[-1].powers() == [4_000, 2_000, 1_333, 1_000]


@pytest.mark.parametrize("verb", [["run"], ["simulate", "--jobs", "1"]])
def test_depth_term_and_majority_are_axes(plans, verb, capsys):
    Path("a.toml").write_text('engine = ["raft", "pbft"]\ndepth = [2, "pbft:4"]\nmajority = [false, true]\n', "utf-8")
    assert run(["bench", *verb, "a.toml", "--term-ms", "0,500", "--csv", "a.csv"]) == FINE
    kinds = [("raft", 2, False), ("raft", 2, True), ("pbft", 2, False), ("pbft", 4, False)]
    expected = {(*kind, term_ms) for kind in kinds for term_ms in (0, 500)}
    geneses = [plan.validator_config().genesis for plan in plans]
    assert {(each.engine, each.depth, each.validator_set.majority, each.term_ms) for each in geneses} == expected
    assert len(plans) == len(expected)
    assert "raft 2 0 yes" in " ".join(capsys.readouterr().out.split())
    assert ",depth,term_ms,majority," in Path("a.csv").read_text("utf-8")


@pytest.mark.parametrize(
    ("words", "reason"),
    [
        ("--option rule=jolteon", "--option rule applies to no run: pbft has only retransmit_ms"),
        ("--option retransmit_ms=0", "retransmit_ms must be"),
        ("--engine hotstuff --option rules=jolteon,four_chain", "four_chain"),
        ("--limit open_batches=5", "--limit open_batches applies to no run"),
        ("--limit block_interval_ms=many", "not a valid integer"),
        ("--limit leader_timeout_ms=0", "leader_timeout_ms must be"),
        ("--depth 17", "depth must be"),
        ("--depth pbft:deep", "not a valid integer"),
        ("--depth raft:4", "--depth names raft, but --engine has only pbft"),
        ("--term-ms=-1", "term_ms must be"),
        ("--majority 2", "not a valid boolean"),
        ("--majority no,yes", "--majority applies to no run: pbft tolerates Byzantine faults"),
        ("--power 0:1", "invalid --power"),
        ("--block-size 5000", "lower --envelope"),
        ("--leader-region tokyo", "needs --network"),
        ("--leader-region moon --network five-regions", "unknown region 'moon'; choose from virginia"),
        ("--rate 1e-300", "no call is due"),
        ("--power 1:1:1:1:9", "needs at least 5 validators"),
        ("--engine solo", "solo cannot run with these 4"),
        ("--fault engine:solo@1", "solo cannot run with these 4"),
        ("--save a --csv a", "a file of its own"),
        ("nothing.toml", "expected a file or one of block-sizes"),
    ],
)
def test_invalid_settings_are_refused_before_the_first_run(plans, words, reason, capsys):
    assert run(["bench", "run", *words.split()]) == USAGE
    assert reason in " ".join(capsys.readouterr().err.split())
    assert plans == []


def test_an_experiment_is_one_file_and_the_command_line_overrides_it(plans):
    Path("a.toml").write_text(
        'engine = ["raft", "pbft"]\nrate = 50\nfault = ["kill:east@1", "restart:n0@2"]\nblock_size = 50_000\n'
        "[option]\nelection_timeout_ms = [500, 900]\nheartbeat_ms = 20\n[run]\nworkers = 2\n[simulate]\nseed = 3\n"
        '[network]\nregions = ["east", "west"]\ndelay_ms = 7\n',
        "utf-8",
    )
    assert run(["bench", "run", "--engine", "raft", "a.toml", "--option", "election_timeout_ms=700"]) == FINE
    (plan,) = plans
    assert (plan.engine, plan.rate, plan.workers, plan.block_size, plan.delay_ms) == ("raft", 50, 2, 50_000, 7)
    assert (plan.options, len(plan.faults)) == ({"heartbeat_ms": "20", "election_timeout_ms": "700"}, 2)


@pytest.mark.parametrize(
    "text",
    [
        "speed = 3",
        "engine = ",
        "run = 3",
        "validators = 4.5",
        'csv = "victim"',
        'network = "a\\u0000"',
        "[run.network]\nregions = ['a']",
        "[option]\nx = {y = 1}",
    ],
)
def test_an_invalid_experiment_is_refused(plans, text):
    Path("a.toml").write_text(text, "utf-8")
    assert (run(["bench", "run", "a.toml"]), plans) == (USAGE, [])


@pytest.mark.parametrize("name", CLASSICS)
def test_each_classic_experiment_is_valid(plans, name):
    assert run(["bench", "simulate", name, "--jobs", "1"]) == FINE
    assert plans


def test_an_interrupted_sweep_resumes_and_a_finished_one_does_not(plans, capsys):
    plans.fails_at = 3
    assert run(SWEEP) != FINE
    (file,) = Path().iterdir()
    assert "about 0:00:00 left" in capsys.readouterr().err
    assert run(["bench", "report", str(file)]) == FINE
    assert "median of 1 or 2 runs" in " ".join(capsys.readouterr().out.split())
    assert run([*SWEEP, "--json"]) == FINE
    printed = capsys.readouterr()
    assert "with 3 of 4 runs" in printed.err
    assert [plan.rate for plan in plans] == [10, 20, 10, 20], "the repeats alternate"
    values = [each["spread"]["figures"]["throughput_tx_s"]["values"] for each in json.loads(printed.out)["runs"]]
    assert (values, file.exists()) == ([[1, 3], [2, 4]], False)
    assert (run(SWEEP), len(plans)) == (FINE, 8)


def test_a_kept_file_serves_a_larger_sweep_but_no_other_settings(plans):
    def measured(words):
        plans.clear()
        assert run(["bench", "simulate", "--jobs", "1", "--save", "kept.json", *words.split()]) == FINE
        return [plan.rate for plan in plans]

    assert (measured("--rate 10"), measured("--rate 10,20"), measured("--rate 20")) == ([10], [20], [])
    for other in ("--seed 1", "--cpu-costs sign=1", "--sync-ms 2", "--option retransmit_ms=400", "--link-ms 3"):
        assert measured(f"--rate 10 {other}") == [10]


def test_the_file_shows_the_last_sweep_with_what_it_lacks(plans, capsys):
    def reported(rates, code):
        assert run(["bench", "simulate", "--jobs", "1", "--save", "kept.json", "--rate", rates]) == code
        capsys.readouterr()
        assert run(["bench", "report", "kept.json", "--json"]) == code
        found = json.loads(capsys.readouterr().out)
        return [each["rate"] for each in found["runs"]], found["notes"][0].startswith("unfinished: 1 of 2")

    assert [reported(rates, FINE) for rates in ("10", "20", "10,20")] == [
        ([10], False),
        ([20], False),
        ([10, 20], False),
    ]
    plans.fails_at, plans.error = len(plans), Violation("two blocks are final")
    assert reported("10,30", UNSAFE) == ([10], True)


@pytest.mark.parametrize(
    "words",
    [
        "simulate block-sizes --engine pbft",
        "simulate block-sizes --network five-regions",
        "simulate block-sizes --callers 4",
        "simulate commit-rules --link-ms 50",
        "run group-sizes",
    ],
)
def test_a_classic_experiment_can_be_varied(plans, words):
    assert run(["bench", *words.split(), *["--jobs=1"] * words.startswith("sim")]) == FINE
    assert plans


def test_the_tables_of_a_command_add_to_the_shared_ones(plans):
    Path("a.toml").write_text("[option]\nrules = 'three_chain'\n[run.option]\nretransmit_ms = 900\n", "utf-8")
    assert run(["bench", "run", "a.toml", "--engine", "hotstuff"]) == FINE
    assert plans[0].options == {"rules": "three_chain", "retransmit_ms": "900"}


def test_another_file_is_not_overwritten(plans, capsys):
    assert run([*SWEEP, "--json"]) == FINE
    for text in ("notes", capsys.readouterr().out):
        Path("mine.json").write_text(text, "utf-8")
        assert run([*SWEEP, "--save", "mine.json"]) == USAGE
        assert Path("mine.json").read_text("utf-8") == text


def test_a_failed_run_is_reported_and_is_the_only_one_to_be_repeated(plans, capsys):
    plans.fails_at, plans.error = 0, NotReady("no port is free")
    assert run(SWEEP[:-2]) == CHECK_FAILED
    assert "left out: pbft, 10 payloads/s offered: no port is free" in capsys.readouterr().out
    assert (run(SWEEP[:-2]), [plan.rate for plan in plans]) == (FINE, [20, 10])
    plans.fails_at = 2
    assert run(["bench", "run", "--engine", "pbft"]) == CHECK_FAILED


@pytest.mark.slow
@pytest.mark.processes
@pytest.mark.timeout(300)
def test_a_killed_parallel_sweep_resumes_with_the_same_results(capsys):
    words = ["bench", "simulate", "--rate", "500", "--seconds", "1", "--repeat", "6", "--json"]
    with subprocess.Popen([sys.executable, "-m", "bftkit", *words, "--jobs", "2"], stderr=subprocess.PIPE) as process:
        next(line for line in process.stderr if line.startswith(b"1 of 6"))
        process.kill()
    assert run([*words, "--jobs", "1"]) == FINE
    resumed = capsys.readouterr()
    assert run([*words, "--jobs", "1"]) == FINE
    assert resumed.out == capsys.readouterr().out
