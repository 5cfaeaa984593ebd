"""What the verbs do with a result: JSON, CSV, plots, the page, and `bench report`."""

import csv
import json
import shlex
import sys
from pathlib import Path

import pytest

from bftkit.bench.real import run as bench
from bftkit.bench.real.run import run_once as measure
from bftkit.cli.main import FINE, UNSAFE, USAGE, run
from tests.bench.report.measured import document, killed, made_up
from tests.bench.report.reader import Reader


@pytest.fixture(autouse=True)
def plans(monkeypatch, tmp_path):
    """What `bench run` has measured, with invented figures and in an empty directory."""
    found = []

    def run_once(plan, log, directory):
        found.append(plan)
        return made_up(rate=plan.rate, latency_ms={"p50": 1.0})

    monkeypatch.setattr(bench, "run_once", run_once)
    monkeypatch.chdir(tmp_path)
    return found


@pytest.mark.parametrize("csv", [["--csv", "a"], ["--csv=a"]])
def test_the_command_of_a_result_repeats_it_and_overwrites_nothing(csv, plans, capsys):
    assert run(["bench", "run", *csv, "--rate", "10, 20", "--json"]) == FINE
    command = json.loads(capsys.readouterr().out)["command"]
    assert command == "bftkit bench run --rate '10, 20'"
    assert run(shlex.split(command)[1:]) == FINE
    assert plans[:2] == plans[2:]
    assert [plan.rate for plan in plans[:2]] == [10, 20]


@pytest.mark.slow
def test_a_saved_result_gives_the_same_files_without_measuring(plans, capsys):
    def into(directory):
        Path(directory).mkdir()
        return ["--json", "--plots", directory, "--html", f"{directory}/page.html", "--csv", f"{directory}/runs.csv"]

    assert run(["bench", "run", "--engine=pbft", *into("first")]) == FINE
    Path("saved.json").write_text(saved := capsys.readouterr().out, "utf-8")
    assert run(["bench", "report", "saved.json", *into("again")]) == FINE
    assert (capsys.readouterr().out, len(plans)) == (saved, 1)
    first, again = ({file.name: file.read_bytes() for file in Path(each).iterdir()} for each in ("first", "again"))
    assert first.keys() == again.keys()
    assert first["runs.csv"] == again["runs.csv"]
    assert Reader(first["page.html"].decode()).text == Reader(again["page.html"].decode()).text
    assert b"(payloads/s)</text>" in again["throughput.svg"]
    assert again["throughput.pdf"].startswith(b"%PDF")
    assert b"/Type3" not in again["throughput.pdf"]


def test_csv_has_each_interval_of_each_repeat_and_needs_no_extra(monkeypatch):
    monkeypatch.setitem(sys.modules, "matplotlib", None)
    Path("saved.json").write_text(json.dumps(document(killed("raft", 4), killed("pbft", 4, lost=1))), "utf-8")
    assert run(["bench", "report", "saved.json", "--csv", "runs.csv"]) == UNSAFE
    rows = list(csv.DictReader(Path("runs.csv").read_text("utf-8").splitlines()))
    names = ("engine", "repeat", "t_s", "throughput_tx_s", "p50_ms", "events", "safe", "run.throughput_tx_s")
    assert len(rows) == 2 * 3 * 3
    assert [rows[1][name] for name in names] == ["raft", "1", "2.0", "0.0", "", "kill n0", "True", "900.0"]
    assert [rows[-1][name] for name in names] == ["pbft", "3", "3.0", "1000.0", "900.0", "", "False", "700.0"]


@pytest.mark.parametrize("verb", ["bench run", "bench simulate"])
@pytest.mark.parametrize("option", ["--html", "--plots"])
def test_a_missing_extra_is_named_before_anything_runs(verb, option, monkeypatch, capsys):
    monkeypatch.setitem(sys.modules, "matplotlib", None)
    assert run([*verb.split(), option, "out"]) == USAGE
    advice = "run pip install '.[plots]' in a checkout of bftkit"
    message = f"bftkit: {option} needs matplotlib, which is not installed: {advice}\n"
    assert capsys.readouterr() == ("", message)


@pytest.mark.slow
@pytest.mark.processes
@pytest.mark.network
@pytest.mark.timeout(240)
@pytest.mark.parametrize(
    ("command", "text"),
    [
        ("bench run --fault engine:raft@1 --seconds 4 --outstanding 100", "swap raft"),
        (
            "bench simulate --rate 1000 --seconds 1 --cpu-costs sign=20,verify=50,message=60,call=1,kib=3",
            "simulated, in virtual time",
        ),
    ],
)
def test_measured_results_are_read_again_and_no_plot_stands_twice(command, text, capsys, monkeypatch):
    monkeypatch.setattr(bench, "run_once", measure)
    assert run([*command.split(), "--json"]) == FINE
    Path("saved.json").write_text(capsys.readouterr().out, "utf-8")
    assert run(["bench", "report", "saved.json", "--html", "page.html", "--plots", "plots"]) == FINE
    drawn = " ".join(Reader(Path("page.html").read_text("utf-8")).drawn)
    assert all(words in drawn for words in (text, "time (s)"))
    texts = [tuple(Reader(file.read_text("utf-8")).drawn) for file in Path("plots").glob("*.svg")]
    assert len(set(texts)) == len(texts) >= 1
    assert ("--cpu-costs" in json.loads(Path("saved.json").read_bytes())["command"]) == ("simulate" in command)
