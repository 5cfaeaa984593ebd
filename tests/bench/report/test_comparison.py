"""Comparisons of two documents: what counts as a difference, and what cannot be compared."""

import json

import pytest

from bftkit.bench.report.comparison import compare, environment_differences, judge
from bftkit.bench.report.figures import FIGURES, THROUGHPUT
from bftkit.bench.report.settings import describe_settings
from bftkit.bench.results import Interval, read_result
from bftkit.errors import ConfigurationError
from tests.bench.report.measured import ENVIRONMENT, PLAN, document, entry, result

LATENCY = next(figure for figure in FIGURES if figure.key == "latency_ms.p50")
LONGEST = next(figure for figure in FIGURES if figure.key == "latency_ms.max")


def interval(low, high):
    return Interval((low + high) / 2, low, high, [low, high])


@pytest.mark.parametrize(
    ("figure", "before", "after", "verdict"),
    [
        (THROUGHPUT, (10, 12), (13, 14), "better"),
        (THROUGHPUT, (13, 14), (10, 12), "worse"),
        (THROUGHPUT, (10, 12), (12, 14), "within_noise"),
        (THROUGHPUT, (10, 20), (14, 15), "within_noise"),
        (THROUGHPUT, (14, 15), (10, 20), "within_noise"),
        (LATENCY, (10, 12), (13, 14), "worse"),
        (LATENCY, (13, 14), (10, 12), "better"),
        (LONGEST, (10, 12), (13, 14), "higher"),
        (LONGEST, (13, 14), (10, 12), "lower"),
    ],
)
def test_a_figure_differs_if_its_intervals_do_not_overlap(figure, before, after, verdict):
    assert judge(figure, interval(*before), interval(*after)) == verdict


def test_a_difference_within_the_tolerance_is_noise():
    before, after = interval(99, 101), interval(95, 97)
    assert judge(THROUGHPUT, before, after, 0.03) == "worse"
    assert judge(THROUGHPUT, before, after, 0.04) == "within_noise"


def test_equal_combinations_are_paired_and_the_rest_is_named():
    raft = entry([5, 6, 7], engine="raft")
    found = compare(
        result(raft, entry([10, 11, 12]), entry([1, 1, 1], outstanding=1)),
        result(entry([20, 21, 22]), raft, entry([1, 1, 1], payload_bytes=1024)),
    )
    assert [pair.settings["engine"] for pair in found.pairs] == ["raft", "pbft"]
    same, faster = (pair.figures["throughput_tx_s"] for pair in found.pairs)
    assert (same.verdict, same.change) == ("within_noise", 0)
    assert (faster.verdict, faster.change) == ("better", pytest.approx(10 / 11))
    assert [each["outstanding"] for each in found.only_before] == [1]
    assert [each["payload_bytes"] for each in found.only_after] == [1024]
    assert (found.count("better"), found.count("worse")) == (1, 0)


def test_only_equal_modes_are_compared():
    real, simulated = entry([1]), entry([1], mode="simulated")
    with pytest.raises(ConfigurationError, match="nothing to compare"):
        compare(result(real), result(simulated))
    assert describe_settings(real) == "pbft, 4 validators, 128 bytes, 6,400 outstanding, 10 s"
    assert describe_settings(simulated).startswith("simulated, pbft")
    assert describe_settings(entry([1], fsync=False)).endswith("no syncs")


def test_the_payloads_in_a_call_are_stated_unless_they_are_the_default():
    assert describe_settings(entry([1], envelope=10)).endswith("10 in a call")
    assert "call" not in describe_settings(entry([1], envelope=100))


def test_too_few_repeats_give_no_verdict():
    found = compare(result(entry([10, 10])), result(entry([99, 99, 99])))
    assert {figure.verdict for figure in found.pairs[0].figures.values()} == {"unknown"}
    assert compare(result(entry([10] * 3)), result(entry([99] * 3))).count("better") == 1


@pytest.mark.parametrize(
    ("before", "after", "reason"),
    [
        (
            [entry([1])],
            [entry([1], engine="raft")],
            "raft, 4 validators, 128 bytes, 6,400 outstanding, 10 s after",
        ),
        ([entry([1]), entry([2])], [entry([1])], "twice"),
    ],
)
def test_documents_without_common_settings_cannot_be_compared(before, after, reason):
    with pytest.raises(ConfigurationError, match=reason):
        compare(result(*before), result(*after))


def test_environments_differ_only_in_what_affects_figures():
    assert (
        environment_differences(ENVIRONMENT, {**ENVIRONMENT, "load_average": 3, "libraries": {"msgspec": "0.19"}}) == []
    )
    other = {**ENVIRONMENT, "cores": 64, "libraries": {"msgspec": "0.20"}, "isolation": "one process"}
    assert environment_differences(ENVIRONMENT, other) == [
        "cores (2 and 64)",
        "msgspec (0.19 and 0.20)",
        "isolation (processes and one process)",
    ]


@pytest.mark.parametrize(
    ("content", "reason"),
    [
        ("", "is not the --json output"),
        ("throughput: much", "is not the --json output"),
        ("[]", "Expected `object`"),
        (json.dumps({"swaps": 5}), "missing required field `mode`"),
        (json.dumps(document(entry([1])) | {"runs": [PLAN]}), "missing required field `lost`"),
        (json.dumps(document(entry([1])) | {"runs": []}), "one or more runs"),
        (json.dumps(document(entry([1])) | {"mode": "simulated"}), "all in mode simulated"),
        (json.dumps({"error": "no such engine", "kind": "EngineError"}), "the run failed with 'no such engine'"),
    ],
)
def test_files_that_hold_something_else_are_refused(content, reason, tmp_path):
    file = tmp_path / "a.json"
    file.write_text(content, "utf-8")
    with pytest.raises(ConfigurationError, match=reason) as refused:
        read_result(file)
    assert str(file) in str(refused.value)
