"""The HTML reports: well-formed, self-contained, and with the right figures."""

import re

import msgspec
import pytest

from bftkit.bench.report.comparison import Document, compare
from bftkit.bench.report.figures import FIGURES
from bftkit.bench.report.pages import comparison_page, run_page, swaps_page
from bftkit.cli.main import FINE, run
from tests.bench.report.measured import ENVIRONMENT, VERDICT, document, entry
from tests.bench.report.reader import Reader


@pytest.fixture
def runs():
    return [entry([200, 100, 300]), entry([400, 400, 400], 0.1, engine="raft", outstanding=1)]


def pages(runs):
    found = msgspec.convert(document(*runs), Document)
    yield run_page(document(*runs))
    yield comparison_page(compare(found, found), ("a.json", "b.json"), ENVIRONMENT)


def test_cheap_measurements_write_their_pages(tmp_path):
    file = tmp_path / "simulate.html"
    assert run(["bench", "simulate", "--engine", "raft", "--replicas", "3", "--html", str(file)]) == FINE
    assert "raft" in Reader(file.read_text("utf-8")).text
    swap = {"to": "raft", "from": "pbft", "commit_gap_ms": 40}
    figures = {"swaps": 1, "replicas": 4, "throughput_tx_s": 9.0, "lost": 0, "duplicated": 0, "each": [swap]}
    assert "from pbft" in Reader(swaps_page({**figures, "environment": ENVIRONMENT})).text


def test_pages_are_self_contained(runs):
    for page in pages(runs):
        read = Reader(page)
        assert not {tag for tag, _ in read.elements} & {"script", "link", "img", "iframe", "image", "use"}
        assert not re.search(r"https?:|url\(|@import|\bsrc=|\bhref=", page)
        assert "default-src 'none'" in page
        assert "prefers-color-scheme: dark" in page
        assert "One <fast> core" in read.text
        assert [figure.meaning for figure in FIGURES if figure.meaning not in read.text] == []


def test_a_bar_ends_at_the_median_and_each_repeat_is_a_dot(runs):
    read = Reader(run_page(document(*runs)))
    assert [bar["width"] for bar in read.of_class("bar")] == ["50.00%", "100.00%"]
    places = [dot["cx"] for dot in read.of_class("dot") if dot["r"] == "3"]
    assert places == ["50.00%", "25.00%", "75.00%", *["100.00%"] * 3]


def test_latencies_stand_on_a_scale_of_decades(runs):
    """Medians of 1 and 0.1 ms, longest of 20 and 2: three decades from 0.1 to 100 ms."""
    read = Reader(run_page(document(*runs)))
    places = [float(dot["cx"].removesuffix("%")) for dot in read.of_class("dot") if dot["r"] == "6"]
    assert places == pytest.approx([33.3, 0], abs=0.1)


def test_bars_are_labelled_with_the_settings_that_differ(runs):
    text = Reader(run_page(document(*runs))).text
    assert "Measured with 4 replicas, 128 bytes, batch, 10 s." in text
    assert "raft 1 outstanding" in text


def test_a_single_run_has_no_dots():
    assert [dot for dot in Reader(run_page(document(entry([5])))).of_class("dot") if dot["r"] == "3"] == []


def test_damage_comes_first(runs):
    assert Reader(run_page(document(*runs))).of_class("good")
    read = Reader(run_page(document(*runs, entry([9], verdict={**VERDICT, "lost": 1}, engine="solo"))))
    assert "these figures mean nothing: solo, 4 replicas" in read.text
    assert read.of_class("bad")


def test_a_comparison_shows_both_sides_of_each_figure():
    before, after = (msgspec.convert(document(entry(values)), Document) for values in ([100] * 3, [50] * 3))
    page = comparison_page(compare(before, after), ("a.json", "b.json"), ENVIRONMENT)
    read = Reader(page)
    assert [bar["width"] for bar in read.of_class("bar")][:2] == ["100.00%", "50.00%"]
    assert "Throughput: -50.0%, worse" in read.text
    assert "1 worse" in read.text
