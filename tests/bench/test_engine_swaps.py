"""Engine swaps under load, without a cluster. tests/integration runs them with one."""

from __future__ import annotations

from pathlib import Path

import msgspec
import pytest

from bftkit.admin.operator import EpochRecord
from bftkit.bench.engine_swaps import (
    BETWEEN_S,
    SwapPlan,
    load_for,
    successor_of,
    swap_figures,
    through_all_pairs,
)
from bftkit.bench.experiment.swapper import Swap
from bftkit.bench.report.layout import phases_ms, phases_table
from bftkit.bench.results import SwapFigures


@pytest.mark.parametrize("count", [1, 1000])
def test_the_load_outlasts_all_changes(count):
    load = load_for(SwapPlan(route=["pbft", "hotstuff"], count=count), Path("net"))
    a_slow_change_s = 30.0
    assert load.seconds + load.hold_s > count * (a_slow_change_s + BETWEEN_S)


def test_a_round_through_all_pairs_has_each_once():
    route = through_all_pairs(4)
    assert len(route) == 9
    assert len(set(zip(route, [*route[1:], route[0]], strict=True))) == 9
    assert set(through_all_pairs(3)) == {"raft"}, "the others need four members to tolerate a fault"


def change(before: str, after: str, handover: int | None, pause: int | None, gap: int) -> SwapFigures:
    return SwapFigures(before=before, to=after, sealed_at=1, handover_ms=handover, pause_ms=pause, commit_gap_ms=gap)


CHANGES = [
    change("pbft", "raft", 20, 90, 200),
    change("raft", "pbft", 10, 50, 100),
    change("pbft", "raft", 40, 100, 300),
    change("raft", "pbft", None, None, 400),
    change("pbft", "pbft", 30, 80, 70),
]


def test_a_silence_is_divided_by_phases():
    assert [phases_ms(each) for each in CHANGES] == [(20, 70, 110), (10, 40, 50), (40, 60, 200), None, (30, 50, 0)]


def test_phases_are_shown_by_the_engine_that_came_and_the_slowest_changes_by_themselves():
    assert phases_table(CHANGES)[1] == [
        ("to raft", "2", "30", "65", "155", "250"),
        ("to pbft", "2", "20", "45", "25", "85"),
        ("pbft -> raft", "slow", "40", "60", "200", "300"),
        ("pbft -> raft", "slow", "20", "70", "110", "200"),
        ("raft -> pbft", "slow", "10", "40", "50", "100"),
    ]
    assert phases_table([CHANGES[3]])[1] == []


RECORD = EpochRecord(
    epoch=1, engine="hotstuff", version="1", fault_model="byzantine", sealed_at=640, pause_ms=31, handover_ms=12
)


@pytest.mark.parametrize(
    ("engine", "replicas", "successor"),
    [("pbft", 4, "hotstuff"), ("hotstuff", 4, "pbft"), ("raft", 4, "hotstuff"), ("raft", 3, None), ("solo", 1, None)],
)
def test_the_next_engine_can_lose_a_member_too(engine, replicas, successor):
    assert successor_of(engine, replicas) == successor


def test_the_gap_is_looked_for_around_the_moment_that_the_engine_is_live():
    swap = Swap("pbft", RECORD, asked_at=9.7, live_at=10.0)
    replies = [*range(9_000, 9_900, 10), *range(9_960, 12_000, 10)]
    assert msgspec.to_builtins(swap_figures(swap, replies)) == {
        "from": "pbft",
        "to": "hotstuff",
        "sealed_at": 640,
        "pause_ms": 31,
        "handover_ms": 12,
        "commit_gap_ms": 70,
    }
