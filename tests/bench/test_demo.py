"""The verdict of the demonstration and the lines that it prints, without any process."""

import time
from concurrent.futures import Future
from contextlib import nullcontext
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import pytest
from msgspec.structs import replace

from bftkit.bench import demo as module
from bftkit.bench.demo import (
    Demo,
    DemoPlan,
    chosen_successor,
    newest_view,
    no_kill_reason,
    verdict_word,
    what_is_missing,
)
from bftkit.bench.engine_swaps import Swap
from bftkit.bench.results import LeaderKill
from bftkit.client.reconfigure import EpochRecord

SAFE = {"lost": 0, "duplicated": 0, "unknown": 0, "equal_state": True}
KILL = LeaderKill(
    leader="n0",
    committed_after=50_000,
    caught_up_batches=235,
    commit_gap_ms=9,
    longest_pause_ms=9,
    caught_up_under_load=True,
)
KILLED_AT = 100.0


class Processes:
    """A fake cluster that records what is done to its nodes."""

    def __init__(self) -> None:
        self.done: list[str] = []
        self.nodes = {name: Process(name, self.done) for name in ("n0", "n1", "n2", "n3")}


class Process:
    def __init__(self, name: str, done: list[str]) -> None:
        self._name = name
        self._done = done
        self.exit_code: int | None = None

    def how_it_ended(self) -> str:
        return f"{self._name} ended with code {self.exit_code}"

    def signal(self, number: int) -> None:
        self._done.append(f"signal {self._name}")

    def wait(self, timeout: float) -> bool:
        return True

    def start(self) -> None:
        self._done.append(f"start {self._name}")


def status(view: int, leader: str, applied: int = 10, *, down: str = "") -> list[dict[str, Any]]:
    return [
        {"id": name, "error": "gone"}
        if name == down
        else {"id": name, "view": view, "leader": leader, "applied": applied}
        for name in ("n0", "n1", "n2", "n3")
    ]


def killed_demo() -> tuple[Demo, Processes, list[str]]:
    """Return a demo that has just killed its leader n0 in view 0 at height 10, and its later lines."""
    lines: list[str] = []
    demo = Demo(DemoPlan(), lambda at, text: lines.append(text), lambda at, status, rate: None)
    processes = Processes()
    demo._on_event({"event": "measuring", "at": KILLED_AT, "status": status(0, "n0")})
    demo._kill_leader(processes)
    demo._killed_at = KILLED_AT
    assert processes.done == ["signal n0"]
    assert lines == ["x killed leader n0"]
    lines.clear()
    return demo, processes, lines


def resumed(at: float, after_ms: int = 1278) -> dict[str, Any]:
    return {"event": "resumed", "at": at, "after_ms": after_ms}


def replicas(asked_at: float, found: list[dict[str, Any]]) -> dict[str, Any]:
    return {"event": "replicas", "at": asked_at + 0.1, "asked_at": asked_at, "status": found, "acknowledged": 0}


def test_the_kill_later_commits_and_catching_up_must_be_shown() -> None:
    assert what_is_missing(KILL, 6400) == []
    assert what_is_missing(None, 6400) == ["no leader was killed"]
    assert what_is_missing(replace(KILL, caught_up_batches=None), 6400) == ["n0 did not catch up"]
    # Commands in flight at the kill may still get replies, so as many prove nothing.
    assert what_is_missing(replace(KILL, committed_after=6400), 6400) == ["no commits after n0 was killed"]


def test_a_missing_part_is_incomplete_and_no_violation() -> None:
    assert verdict_word(SAFE, []) == "ok"
    assert verdict_word(SAFE, ["n0 did not catch up"]) == "incomplete"
    assert verdict_word({**SAFE, "unknown": 100}, []) == "ok"
    for wrong in ({"lost": 1}, {"duplicated": 1}, {"equal_state": False}):
        assert verdict_word({**SAFE, **wrong}, ["anything"]) == "violated"


@pytest.mark.parametrize(("replicas_", "engine"), [(1, "pbft"), (3, "pbft"), (1, "solo")])
def test_without_fault_tolerance_no_leader_is_killed(replicas_: int, engine: str) -> None:
    reason = no_kill_reason(DemoPlan(engine=engine, replicas=replicas_))
    assert reason == f"a cluster of {replicas_} on {engine} tolerates no fault"


def test_the_leader_of_four_replicas_is_killed_by_default() -> None:
    assert no_kill_reason(DemoPlan()) is None
    assert no_kill_reason(DemoPlan(kill=False)) == "disabled by --no-kill"


def test_the_new_leader_is_named_once_replies_resume() -> None:
    demo, _, lines = killed_demo()
    demo._on_event(resumed(101.3))
    # This status was requested before the commits resumed.
    demo._on_event(replicas(101.0, status(0, "n0", down="n0")))
    assert lines == []
    demo._on_event(replicas(101.31, status(1, "n1", down="n0")))
    assert lines == ["~ commits again, view 0 -> 1, leader n1 · no commit for 1278 ms"]
    demo._on_event(resumed(107.0, 200))
    demo._on_event(resumed(108.0, 400))
    assert lines[1:] == ["~ commits again · no commit for 400 ms"]


def test_a_pause_from_before_the_kill_is_not_reported() -> None:
    demo, _, lines = killed_demo()
    demo._on_event(resumed(100.1, 350))
    demo._on_event(replicas(100.2, status(0, "n0", down="n0")))
    demo._on_event(replicas(101.0, status(1, "n1", down="n0")))
    assert lines == []
    demo._on_event(resumed(101.3))
    demo._on_event(replicas(101.4, status(1, "n1", down="n0")))
    assert lines == ["~ commits again, view 0 -> 1, leader n1 · no commit for 1278 ms"]


def test_the_longest_of_several_pauses_is_reported() -> None:
    demo, _, lines = killed_demo()
    for event in (resumed(100.1, 160), resumed(101.5, 1510), resumed(101.8, 170)):
        demo._on_event(event)
    demo._on_event(replicas(101.9, status(1, "n1", down="n0")))
    assert lines == ["~ commits again, view 0 -> 1, leader n1 · no commit for 1510 ms"]


def test_no_leader_is_killed_before_the_first_commit() -> None:
    demo = Demo(DemoPlan(), lambda at, text: None, lambda at, status, rate: None)
    processes = Processes()
    demo._began = time.monotonic() - 2 * module.KILL_AT_S
    demo._on_event({"event": "measuring", "at": time.monotonic(), "status": status(0, "n0")})
    demo._kill_or_restart(processes)
    assert processes.done == []
    demo._on_event({"event": "first_commit", "at": time.monotonic()})
    demo._kill_or_restart(processes)
    assert processes.done == ["signal n0"]


def test_the_killed_leader_stays_down_until_the_others_commit() -> None:
    demo, processes, _ = killed_demo()
    demo._killed_at = time.monotonic() - 4.0
    demo._began = demo._killed_at - 3.0
    demo._kill_or_restart(processes)
    assert processes.done == ["signal n0"]
    demo._others_commit = True
    demo._kill_or_restart(processes)
    assert processes.done == ["signal n0", "start n0"]
    demo._kill_or_restart(processes)
    assert processes.done == ["signal n0", "start n0"]


def test_a_crashed_node_is_reported_once_and_listed_as_missing() -> None:
    demo, processes, lines = killed_demo()
    processes.nodes["n0"].exit_code = -9
    processes.nodes["n2"].exit_code = 2
    demo._note_crashes(processes)
    demo._note_crashes(processes)
    assert lines == ["x n2 ended with code 2"]
    assert list(demo._crashed.values()) == ["n2 ended with code 2"]


def test_catching_up_is_reported_once() -> None:
    demo, _, lines = killed_demo()
    demo._restarted = True
    far_behind = status(1, "n1", 1000)
    far_behind[0]["applied"] = 20
    demo._on_event(replicas(110.0, status(1, "n1", 1000, down="n0")))
    demo._on_event(replicas(110.0, far_behind))
    demo._on_event(replicas(110.0, status(1, "n1", 5)))
    assert lines == []
    demo._on_event(replicas(111.0, status(1, "n1", 1010)))
    demo._on_event(replicas(112.0, status(1, "n1", 1020)))
    assert lines == ["+ n0 back, caught up 1,000 batches"]


class EndedLoad:
    """A fake load generator that has finished."""

    def __init__(self) -> None:
        self.events = {"done": {"status": status(1, "n1", 500)}}


def test_catching_up_after_the_load_is_reported_as_such() -> None:
    demo, _, lines = killed_demo()
    demo._restarted = True
    demo._after_the_load(EndedLoad())
    assert lines == ["+ n0 back, caught up 490 batches after the load had ended"]
    assert not demo._caught_up_under_load


def test_the_newest_view_wins() -> None:
    assert newest_view([*status(3, "n3", down="n1"), *status(2, "n2")]) == (3, "n3")
    assert newest_view([{"id": "n0", "error": "gone"}]) == (0, None)


def test_the_engine_is_swapped_once_the_killed_leader_has_caught_up(monkeypatch: pytest.MonkeyPatch) -> None:
    demo, _, lines = killed_demo()
    asked: list[tuple[str, bool]] = []
    outcome: Future[Swap] = Future()

    def start(engine: str, *, allow_missing: bool) -> "Future[Swap]":
        asked.append((engine, allow_missing))
        return outcome

    monkeypatch.setattr(module, "Swapper", lambda net: nullcontext(SimpleNamespace(start=start)))
    demo._must_kill, demo._successor = True, "hotstuff"
    demo._began = time.monotonic() - module.SWAP_AT_S
    demo._swap_engine(Path())
    assert asked == []
    demo._caught_up = 18
    for _ in range(2):
        demo._swap_engine(Path())
        assert asked == [("hotstuff", False)]
    assert not demo._is_complete()
    record = EpochRecord(epoch=1, engine="hotstuff", version="1", fault_model="byzantine", sealed_at=639, pause_ms=31)
    outcome.set_result(Swap("pbft", record, 0.0, 0.0))
    demo._swap_engine(Path())
    assert lines == ["> swap pbft -> hotstuff proposed … live at height 640 · pause 31 ms"]
    assert demo._is_complete()


def test_a_late_replica_does_not_prevent_the_swap(monkeypatch: pytest.MonkeyPatch) -> None:
    demo, _, _ = killed_demo()
    asked: list[bool] = []

    def start(engine: str, *, allow_missing: bool) -> "Future[Swap]":
        asked.append(allow_missing)
        return Future()

    monkeypatch.setattr(module, "Swapper", lambda net: nullcontext(SimpleNamespace(start=start)))
    demo._must_kill, demo._successor = True, "hotstuff"
    demo._began = time.monotonic() - DemoPlan().seconds
    demo._swap_engine(Path())
    assert asked == [True]


def test_the_next_engine_can_be_chosen_or_disabled() -> None:
    assert chosen_successor(DemoPlan()) == ("hotstuff", None)
    assert chosen_successor(DemoPlan(swap="raft")) == ("raft", None)
    assert chosen_successor(DemoPlan(swap=None)) == ("", "disabled by --swap none")
    name, reason = chosen_successor(DemoPlan(engine="solo", replicas=1))
    assert (name, bool(reason)) == ("", True)
