"""`bftkit engine test`: the conformance kit on the command line."""

import json

import pytest

from bftkit.cli.main import CHECK_FAILED, FINE, USAGE, run
from bftkit.testing.conformance.report import PROPERTIES


@pytest.mark.slow
def test_a_conforming_engine_passes(capsys):
    assert run(["engine", "test", "solo", "--seeds", "1", "--json"]) == FINE
    printed = capsys.readouterr()
    document = json.loads(printed.out)
    assert document["engine"] == "solo"
    assert document["fault_model"] == "crash"
    assert document["fault_bound"] == "1/2"
    assert document["passed"] is True
    assert document["failures"] == []
    kept = {found["name"]: found for found in document["properties"]}
    assert set(kept) < {each.name for each in PROPERTIES}
    assert kept["restarts"]["passed"] is True
    assert kept["restarts"]["cases"] == 1
    assert "records: restarts" in printed.err


def test_selected_properties_are_printed_as_a_table(capsys):
    arguments = [
        "engine",
        "test",
        "pbft",
        "--property",
        "codec",
        "--property",
        "calm",
        "--members",
        "4,5",
        "--seeds",
        "1:3",
    ]
    assert run(arguments) == FINE
    lines = capsys.readouterr().out.splitlines()
    assert [line.split() for line in lines[1:3]] == [
        ["messages", "codec", "2", "passed"],
        ["order", "calm", "4", "passed"],
    ]
    assert lines[-1] == "pbft: no violation found in 6 cases"
    assert lines[-3].startswith("Explored: 6 schedules (0 with Byzantine members, 3 with unequal powers), ")
    assert lines[-3].endswith("group sizes 4, 5.")


def test_the_report_and_the_list_show_a_lower_fault_bound(capsys):
    assert run(["engine", "test", "minimmit", "--property", "declared"]) == FINE
    assert "Declared: byzantine faults in less than 1/5 of the voting power." in capsys.readouterr().out
    assert run(["engine", "list"]) == FINE
    rows = [line.split() for line in capsys.readouterr().out.splitlines()]
    assert ["minimmit", "1", "byzantine", "1/5"] in rows


def test_a_broken_property_is_reported(capsys, tmp_path):
    arguments = ["engine", "test", "pbft", "--property", "heals", "--members", "4", "--seeds", "5", "--bound-ms", "1"]
    assert run([*arguments, "--chart", str(tmp_path / "chart.html")]) == CHECK_FAILED
    assert '"kind":"starts"' in (tmp_path / "chart.html").read_text(encoding="utf-8")
    text = capsys.readouterr().out
    assert text.splitlines()[1].split() == ["liveness", "heals", "1", "BROKEN"]
    assert "Repeat it with: bftkit engine test pbft --property heals --members 4 --seeds 5 --bound-ms 1" in text
    assert text.endswith("pbft: 1 of 1 promises broken in 1 case\n")
    assert run([*arguments, "--json"]) == CHECK_FAILED
    document = json.loads(capsys.readouterr().out)
    assert document["passed"] is False
    (failure,) = document["failures"]
    assert (failure["property"], failure["members"], failure["seed"]) == ("heals", 4, 5)
    assert failure["scenario"].startswith("cluster 4 interval=3 seed=5\n")


@pytest.mark.parametrize(("flags", "tested"), [([], ["heals"]), (["--keep-going"], ["heals", "options"])])
def test_the_first_failure_ends_the_run_unless_it_should_keep_going(flags, tested, capsys):
    properties = ["--property", "heals", "--property", "options"]
    arguments = ["engine", "test", "pbft", *properties, "--members", "4", "--seeds", "5", "--bound-ms", "1", "--json"]
    assert run([*arguments, *flags]) == CHECK_FAILED
    document = json.loads(capsys.readouterr().out)
    assert [found["name"] for found in document["properties"]] == tested
    assert [failure["property"] for failure in document["failures"]] == ["heals"]


@pytest.mark.parametrize(
    ("arguments", "reason"),
    [
        (["unknown"], "is not installed"),
        (["solo", "--property", "perfect"], "unknown property"),
        (["solo", "--members", "3"], "tests solo with 1 members"),
        (["solo", "--seeds", "some"], "comma-separated integers"),
        (["solo", "--seeds", "3:3"], "is empty"),
        (["solo", "--bound-ms", "0"], "bound-ms"),
    ],
)
def test_invalid_arguments_are_usage_errors(arguments, reason, capsys):
    assert run(["engine", "test", *arguments]) == USAGE
    assert reason in " ".join(capsys.readouterr().err.replace("│", " ").split())


def test_promises_that_do_not_apply_are_named_and_are_no_success(capsys):
    assert run(["engine", "test", "raft", "--property", "certificates", "--property", "options", "--json"]) == FINE
    assert json.loads(capsys.readouterr().out)["not_applicable"] == {"certificates": "the fault model is crash"}
    assert run(["engine", "test", "raft", "--property", "without-leader", "--members", "2"]) == USAGE
    assert "nothing was tested: without-leader does not apply: the group is too small" in capsys.readouterr().err
    assert run(["engine", "test", "raft", "--property", "without-leader", "--fixed-leader"]) == USAGE
    assert "the engine never replaces its leader" in " ".join(capsys.readouterr().err.split())
