"""HTML charts of simulated runs."""

import json
import re
from pathlib import Path

import pytest

import bftkit.testing.campaign
from bftkit.testing.campaign.chart import chart_page, write_chart
from bftkit.testing.faults.profile import Profile, profile_of
from bftkit.testing.faults.random_choices import Choices
from bftkit.testing.simulator.journal import Journal, JournalEntry
from bftkit.testing.simulator.schedule import ChainSchedule
from bftkit.testing.simulator.world import ChainWorld

TEMPLATE = Path(bftkit.testing.campaign.__file__).with_name("chart.html").read_text(encoding="utf-8")


def data_of(page: str) -> dict:
    (text,) = re.findall(r'<script type="application/json" id="data">(.*?)</script>', page, re.DOTALL)
    return json.loads(text)


def journal_of(*entries: JournalEntry) -> Journal:
    journal = Journal()
    journal.entries.extend(entries)
    return journal


@pytest.mark.slow
def test_a_run_becomes_one_page_with_all_its_events(tmp_path):
    journal = Journal()
    outcome = ChainSchedule(Choices(3), profile_of("all", 3), "raft", 2, journal=journal).finish()
    write_chart(tmp_path / "chart.html", journal, title="seed 3", violation="none")
    page = (tmp_path / "chart.html").read_text(encoding="utf-8")
    data = data_of(page)
    assert data["title"] == "seed 3"
    assert data["violation"] == "none"
    assert len(data["entries"]) == len(journal.entries) > 100
    assert data["names"][:4] == ["n0", "n1", "n2", "n3"]
    assert outcome.events
    assert page.startswith("<!doctype html>")


@pytest.mark.slow
def test_a_schedule_of_five_thousand_events_stays_below_two_megabytes():
    journal = Journal()
    outcome = ChainSchedule(Choices(0), Profile(duration_ms=5_000, loss=0.1), "pbft", 7, journal=journal).finish()
    assert outcome.events > 5_000
    assert len(journal.entries) > 5_000
    journal.entries = journal.entries[:5_000]
    assert len(chart_page(journal, title="long").encode()) < 2_000_000


def test_the_page_asks_for_nothing_from_outside():
    page = chart_page(journal_of(), title="empty")
    assert "http" not in page.replace("http://www.w3.org/2000/svg", "")
    assert "src=" not in page
    assert "@import" not in page
    assert "url(" not in page


def test_hostile_text_stays_text():
    hostile = "</script><script>alert('x')</script>&\u2028"
    page = chart_page(journal_of(JournalEntry(1, "reports", 0, what=hostile)), title=hostile, violation=hostile)
    assert page.count("<script") == 2
    assert "alert('x')</script>" not in page
    data = data_of(page)
    assert data["title"] == data["violation"] == data["entries"][0]["what"] == hostile


def test_names_may_be_given_and_twins_have_a_line_each():
    message = JournalEntry(5, "message", 0, 4, 1, "Prepare")
    assert data_of(chart_page(journal_of(message), title="x"))["names"] == ["n0", "n1", "n2", "n3", "n4"]
    assert data_of(chart_page(journal_of(message), title="x", names=["a", "b"]))["names"] == ["a", "b"]


def test_without_a_violation_none_is_shown():
    assert data_of(chart_page(journal_of(), title="good"))["violation"] == ""


def test_byzantine_members_and_twins_are_labelled():
    assert ChainWorld(twins=[1]).names == ["n0", "n1: Byzantine", "n2", "n3", "n1: Byzantine"]


def test_the_page_speaks_of_every_kind_of_event_by_its_name():
    """Kinds that the script treats in a way of their own are those that journals know."""
    journal = Journal()
    ChainSchedule(
        Choices(1),
        Profile(crashes=4, loss=0.1, adversarial=True, swaps=1, byzantine=1, twins=True),
        "pbft",
        4,
        journal=journal,
    ).finish()
    kinds = {entry.kind for entry in journal.entries}
    assert kinds == {"message", "lost", "starts", "crashes", "executes", "reports", "fault"}
    for kind in kinds:
        assert f'"{kind}"' in TEMPLATE or f"{kind}:" in TEMPLATE, kind
