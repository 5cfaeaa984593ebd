"""The steps and the verdict of the browser demo. tests/outside runs it with processes."""

import pytest
from msgspec.structs import replace

from bftkit.bench.demo import DemoPlan
from bftkit.bench.live.demo import EQUIVOCATE, SWAP, WebDemo
from bftkit.bench.live.payments import Slip
from tests.bench.test_demo import EVIDENCE, cluster_in


@pytest.mark.parametrize(
    ("engine", "swap", "steps"),
    [("pbft", "raft", (EQUIVOCATE, SWAP)), ("raft", "", (SWAP, EQUIVOCATE)), ("raft", None, ())],
)
def test_a_member_lies_only_under_a_byzantine_engine(tmp_path, monkeypatch, engine, swap, steps):
    demo = WebDemo(DemoPlan(engine=engine, swap=swap, kill=False), cluster_in(tmp_path, monkeypatch), print)
    assert demo.on_view().steps[1:-1] == steps


def test_a_negative_balance_is_a_violation(tmp_path, monkeypatch):
    demo = WebDemo(DemoPlan(), cluster_in(tmp_path, monkeypatch), print)
    demo.load.note("ada", Slip(1, 0))
    assert demo.verdict()[0] == "ok"
    demo.load.note("ada", Slip(2, -1))
    assert demo.verdict() == ("violated", ["verdict violated: 2 commands committed, 0 lost, 0 duplicated, 1 overdrawn"])


@pytest.mark.parametrize(("accused", "verdict"), [((), "incomplete"), (("n3",), "ok"), (("n1", "n3"), "violated")])
def test_the_evidence_must_name_exactly_the_byzantine_member(tmp_path, monkeypatch, accused, verdict):
    demo = WebDemo(DemoPlan(), cluster_in(tmp_path, monkeypatch), print)
    demo.equivocator.start()
    demo.equivocator.note(replace(EVIDENCE, member=name) for name in accused)
    assert demo.verdict()[0] == verdict
