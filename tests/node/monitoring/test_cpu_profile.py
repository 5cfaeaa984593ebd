"""CPU profiles: the file for speedscope."""

from __future__ import annotations

import json

from bftkit.node.monitoring.cpu_profile import CpuProfile, speedscope

PROFILE = CpuProfile(
    "n0",
    1_000,
    {
        "MainThread;run (a.py:1);turn (b/loop.py:20)": 5,
        "worker;work (a.py:9);turn (b/loop.py:20)": 6,
        "worker;work (a.py:9)": 4,
    },
)


def test_the_samples_of_all_stacks_are_counted():
    assert PROFILE.samples == 15


def test_speedscope_gets_a_view_for_each_thread():
    document = json.loads(json.dumps(speedscope(PROFILE)))
    assert [(view["name"], view["endValue"]) for view in document["profiles"]] == [
        ("MainThread", 0.05),
        ("worker", 0.1),
    ]
    frames = document["shared"]["frames"]
    _, worker = document["profiles"]
    calls = [[frames[call]["name"] for call in stack] for stack in worker["samples"]]
    assert calls == [["work (a.py:9)", "turn (b/loop.py:20)"], ["work (a.py:9)"]]
    assert worker["weights"] == [0.06, 0.04]
