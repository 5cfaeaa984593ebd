"""The same seed gives the same run on every machine, Python and hash seed: the hash of its whole trace is known."""

from __future__ import annotations

from pathlib import Path

import pytest

from bftkit.testing.simulation import run_schedule

FILE = Path(__file__).with_name("trace_hashes.txt")
RUNS = [("solo", 1, "all", seed) for seed in range(3)]
RUNS += [("pbft", 4, profile, seed) for profile in ("network", "crash", "byzantine", "all") for seed in range(4)]
RUNS += [("pbft", 7, "all", seed) for seed in range(2)]
RUNS += [("raft", members, "all", seed) for members in (1, 3, 5) for seed in range(2)]
RUNS += [("raft", 3, profile, 0) for profile in ("network", "crash")]
RUNS += [("hotstuff", 4, profile, seed) for profile in ("network", "crash", "byzantine", "all") for seed in range(2)]


def line_of(engine: str, replicas: int, profile: str, seed: int) -> str:
    outcome = run_schedule(seed, engine=engine, replicas=replicas, profile=profile)
    return f"{engine} {replicas} {profile} {seed} {outcome.trace_hash} {outcome.steps}\n"


@pytest.mark.slow
def test_the_traces_are_those_that_are_known(golden):
    golden(FILE, "".join(line_of(*run) for run in RUNS))


@pytest.mark.full
@pytest.mark.parametrize(("engine", "replicas"), [("solo", 1), ("pbft", 4), ("raft", 3), ("hotstuff", 4)])
def test_one_trace_of_each_engine_is_known(engine, replicas):
    assert line_of(engine, replicas, "all", 0) in FILE.read_text(encoding="utf-8")
