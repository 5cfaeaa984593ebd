"""The HTML reports: well-formed, self-contained, and with the right figures."""

import re

import msgspec
import pytest
from msgspec.structs import replace

from bftkit.bench.experiment.network import FIVE_REGIONS, Topology
from bftkit.bench.report.comparison import compare
from bftkit.bench.report.figures import THROUGHPUT
from bftkit.bench.report.layout import csv_of
from bftkit.bench.report.pages import comparison_page, result_page
from bftkit.bench.report.plots import plots_of
from bftkit.bench.report.summary import median_run
from bftkit.bench.results import RunEvent, Sample, read_result
from tests.bench.report.measured import ENVIRONMENT, VERDICT, entry, made_up, result
from tests.bench.report.reader import Reader


def self_contained(page):
    read = Reader(page)
    assert not {tag for tag, _ in read.elements} & {"script", "link", "img", "iframe", "image"}
    assert not re.search(r'https?:|url\((?!#)|@import|\bsrc=|\bhref="(?!#)', page)
    assert set(re.findall(r'(?:url\(|href=")#(\w+)', page)) <= {each.get("id") for _, each in read.elements}
    assert "default-src 'none'" in page
    assert "prefers-color-scheme: dark" in page
    assert "One <fast> core" in read.text
    assert THROUGHPUT.meaning in read.text
    return read


def test_a_run_without_any_reply_and_with_a_hostile_name_has_a_page():
    name = r"<script>$\x$"
    found = result(made_up(engine=name, throughput_tx_s=0.0, timeline=[Sample(1.0, 0.0, None, None)]))
    read = self_contained(result_page(found, plots_of(found)))
    assert name in read.drawn
    assert found.command in read.text


def test_a_report_opens_with_its_figure():
    found = result(entry([5]), entry([9], engine="raft"))
    assert re.search(r"</h1>\s*<figure>", result_page(found, plots_of(found)))


def test_damage_comes_first():
    assert Reader(result_page(result(entry([5])), [])).of_class("good")
    read = Reader(result_page(result(entry([5]), entry([9], verdict={**VERDICT, "lost": 1}, engine="solo")), []))
    assert "these figures mean nothing: solo, 4 validators" in read.text.partition("settings:")[0]
    assert read.of_class("bad")


def test_a_saved_result_holds_its_links_and_warnings_precede_the_figures(tmp_path):
    network = Topology(regions=("east", "west"), delay_ms=((1, 40), (45, 2)), members=("west",))
    (tmp_path / "a").write_bytes(msgspec.json.encode(replace(result(entry([5], topology=network)), notes=["too busy"])))
    text = Reader(result_page(read_result(tmp_path / "a"), [])).text
    assert "east1 ms40 mswest45 ms2 ms" in text
    assert text.rindex("too busy") < text.index("bftkit bench run")


def test_each_repeat_keeps_its_own_events():
    events = [RunEvent(0.5, "kill", "n01+n03"), RunEvent(0.5, "failed swap", "raft")]
    run = median_run(
        [made_up(events=[each], topology=FIVE_REGIONS, timeline=[Sample(1.0, 5.0, 1.0, 2.0)]) for each in events]
    )
    found = result(run)
    assert "repeat 1: kill n01+n03 in oregon+tokyo at 0.5 s (- ms); repeat 2: failed swap raft at" in result_page(
        found, []
    )
    assert re.findall("kill|swap", csv_of(found)) == ["kill", "swap"]
    assert found.has_failed_swap


def test_a_comparison_shows_both_sides():
    found = compare(result(entry([111] * 3)), result(entry([37] * 3)))
    read = self_contained(comparison_page(found, ("a.json", "b.json"), ENVIRONMENT))
    assert {"a.json", "b.json", "111", "37"} <= set(read.drawn)
    assert "-66.7%WORSE" in read.text


@pytest.mark.parametrize(
    ("fields", "words"),
    [
        ({"throughput_error": 0.241}, "may be off by 25%"),
        ({"throughput_tx_s": 0, "faults": []}, "no reply arrived"),
        ({"rate": 200}, "only every 500 ms"),
        ({"relay_late_p99_ms": 11}, "over 10 ms late"),
        ({"warnings": ["capped"]}, "waited for the cap"),
        ({"timeline": [Sample(1.0, 0.0, None, None)]}, "replies had not resumed"),
        ({"events": [RunEvent(0.0, "failed swap")]}, "a hot swap failed"),
    ],
)
def test_figures_that_would_mislead_get_a_warning(fields, words):
    sound = {"rate": 2000, "network": "far", "latency_ms": {"p50": 500}, "faults": ["kill:n0@0"]}
    sound |= {"events": [RunEvent(0.0, "kill")], "timeline": [Sample(1.0, 2000.0, 500.0, 600.0)]}
    assert words not in Reader(result_page(result(made_up(**sound)), [])).text
    assert words in Reader(result_page(result(median_run([made_up(**sound | fields)])), [])).text
