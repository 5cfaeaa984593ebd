"""Campaigns: the sums are those of the single schedules, for every executor and size of tasks."""

import json
import multiprocessing
import os
import signal
import subprocess
import sys
from concurrent.futures import Executor, Future, ThreadPoolExecutor
from concurrent.futures.process import BrokenProcessPool
from itertools import count

import msgspec
import pytest
from hypothesis import given, strategies as st

from bftkit import load_engine
from bftkit.errors import ConfigurationError, EngineError
from bftkit.testing.campaign import campaign, version as program
from bftkit.testing.campaign.campaign import make_plan, run_campaign, shard_of
from bftkit.testing.campaign.state import MAX_FINDINGS, CampaignState, Figures, Finding, Plan
from bftkit.testing.campaign.tasks import CampaignError
from bftkit.testing.faults.disk_files import FileOnDisk
from bftkit.testing.faults.profile import Profile
from bftkit.testing.simulator.run import run_schedule
from bftkit.testing.simulator.schedule import ROLES, ChainSchedule
from tests.testing.forgetful import FORGETFUL

SMALL = {"engine": "raft", "validators": 1}


class Inline(Executor):
    """Runs each call at once and counts the seeds of each."""

    def __init__(self):
        self.portions = []

    def submit(self, function, /, *arguments, **more):
        self.portions.append(len(arguments[1]))
        future: Future = Future()
        try:
            future.set_result(function(*arguments, **more))
        except BaseException as error:
            future.set_exception(error)
        return future


class Lazy(Inline):
    """Runs calls in reverse order, only once several are there."""

    def __init__(self, several):
        super().__init__()
        self._several = several
        self._waiting = []

    def submit(self, function, /, *arguments, **more):
        future: Future = Future()
        self._waiting.append((future, function, arguments))
        if len(self._waiting) == self._several:
            while self._waiting:
                future_of_this, call, values = self._waiting.pop()
                future_of_this.set_result(call(*values))
        return future


def sums(result):
    """Return everything that does not depend on the machine."""
    return {**msgspec.to_builtins(result.figures), "cpu_s": None}


@pytest.fixture
def broken(monkeypatch):
    """Let every disk report syncs that it has not made."""
    monkeypatch.setattr(FileOnDisk, "synced", lambda self: None)


@pytest.fixture
def instant(monkeypatch):
    """Replace the simulator with one outcome, and let each task take a millisecond of CPU time."""
    outcome, ticks = run_schedule(0, **SMALL, profile="calm"), count()
    monkeypatch.setattr(campaign, "run_schedule", lambda seed, **how: outcome)
    monkeypatch.setattr(campaign.time, "thread_time", lambda: next(ticks) / 1_000)


# --- What comes of it --------------------------------------------------------------------------------------------


def test_the_sums_are_those_of_the_schedules():
    told = []
    result = run_campaign(range(3, 7), **SMALL, profile="crash", executor=Inline(), progress=told.append)
    single = [run_schedule(seed, **SMALL, profile="crash") for seed in range(3, 7)]
    figures = result.figures
    assert result.ok
    assert (figures.schedules, result.seeds) == (4, (3, 7))
    assert figures.events == sum(each.steps for each in single) > 0
    assert figures.commits == sum(each.commits for each in single) > 0
    assert figures.virtual_ms == sum(each.virtual_ms for each in single)
    crashes = sum(each.faults_hit.get("crashes", 0) for each in single)
    assert figures.faults_hit["crashes"] == crashes > 0
    assert result.events_per_s == figures.events / figures.cpu_s
    assert [each.done for each in told][-1] == told[0].planned == 4
    assert [each.done for each in told] == sorted(each.done for each in told)


@pytest.mark.slow
def test_the_result_does_not_depend_on_executor_or_task_size():
    seeds = range(6)
    expected = sums(run_campaign(seeds, **SMALL, executor=Inline(), chunk_size=1))
    assert sums(run_campaign(seeds, **SMALL, executor=Inline(), chunk_size=4)) == expected
    assert sums(run_campaign(seeds, **SMALL, executor=Lazy(3), jobs=10, chunk_size=2)) == expected
    with ThreadPoolExecutor(3) as threads:
        assert sums(run_campaign(seeds, **SMALL, executor=threads, jobs=3)) == expected
    assert sums(run_campaign(seeds, **SMALL, jobs=2)) == expected
    assert sums(run_campaign(seeds, **SMALL, executor=Inline(), profile="calm")) != expected


def test_portions_grow_with_what_is_known_and_shrink_towards_the_end(instant):
    executor = Inline()
    run_campaign(range(300), **SMALL, profile="calm", executor=executor, jobs=2)
    assert sum(executor.portions) == 300
    assert executor.portions[0] == executor.portions[-1] == 1
    assert max(executor.portions) > 4


@pytest.mark.slow
def test_several_sizes_are_dealt_round_among_the_seeds():
    plan = make_plan("pbft", (4, 7), "calm")
    assert [plan.validators_of(seed) for seed in (0, 1, 2, 9)] == [4, 7, 4, 7]
    assert plan.replay(9) == "bftkit sim replay 9 --engine pbft --validators 7 --profile calm"
    both = run_campaign(range(4, 6), engine="pbft", validators=(4, 7), profile="calm", executor=Inline())
    single = [
        run_schedule(4, engine="pbft", profile="calm"),
        run_schedule(5, engine="pbft", validators=7, profile="calm"),
    ]
    assert both.figures.events == sum(each.steps for each in single)


# --- What goes wrong ---------------------------------------------------------------------------------------------


@pytest.mark.slow
def test_broken_rules_are_findings_in_order_with_the_command_that_shows_them(broken):
    expected = [
        Finding(seed, 1, text, f"bftkit sim replay {seed} --engine raft --validators 1 --profile crash")
        for seed in range(12)
        for text in run_schedule(seed, **SMALL, profile="crash").violations
    ]
    assert 1 < len(expected) < 12
    result = run_campaign(range(12), **SMALL, profile="crash", executor=Lazy(2), chunk_size=3)
    assert not result.ok
    assert result.figures.findings == expected
    assert result.figures.violated == len({each.seed for each in expected})


def test_an_exception_is_reported_as_a_finding(monkeypatch):
    def fail(*_):
        raise LookupError("no such thing")

    monkeypatch.setattr(ChainSchedule, "finish", fail)
    figures = run_campaign(range(2), **SMALL, executor=Inline()).figures
    assert (figures.schedules, figures.violated) == (2, 2)
    assert figures.findings[0].property.startswith(
        "the simulation raised LookupError: no such thing (test_campaign.py:"
    )


def test_only_the_first_findings_are_kept_and_all_are_counted():
    one, other = (
        Figures(schedules=900, violated=900, findings=[Finding(seed, 4, "x", "") for seed in range(first, 1_800, 2)])
        for first in (0, 1)
    )
    one.add(other)
    assert (one.schedules, one.violated) == (1_800, 1_800)
    assert [each.seed for each in one.findings] == list(range(MAX_FINDINGS))


@pytest.mark.parametrize(
    ("how", "words"),
    [
        ({"validators": 0}, "1 to 31 validators, not 0"),
        ({"validators": 32}, "1 to 31 validators, not 32"),
        ({"validators": (4, 33)}, "not 33"),
        ({"validators": ()}, "`validators` is empty"),
        ({"engine": "solo", "validators": 4}, "cannot build solo for 4 validators"),
        ({"profile": "rain"}, "unknown profile 'rain': choose one of calm, "),
        ({"seeds": range(0, 10, 2)}, "consecutive"),
        ({"seeds": range(-1, 10)}, "non-negative"),
        ({"seeds": range(5, 5)}, "shard 1/1 of seed range 5:5 is empty"),
        ({"shard": (3, 2)}, "invalid shard 3/2"),
        ({"shard": (0, 2)}, "invalid shard 0/2"),
        ({"shard": (1, 9)}, "shard 1/9 of seed range 0:4 is empty"),
    ],
)
def test_invalid_arguments_are_rejected_before_anything_starts(how, words):
    executor = Inline()
    with pytest.raises(ConfigurationError, match=words):
        run_campaign(**{"seeds": range(4), "engine": "pbft", "executor": executor, **how})
    assert not executor.portions


def test_an_engine_that_is_not_there_is_refused():
    with pytest.raises(EngineError, match=r"installed: .*solo"):
        run_campaign(range(4), engine="nonsense")


def test_a_worker_that_dies_is_an_error_that_names_the_seeds(tmp_path):
    def kill_one(progress):
        for process in multiprocessing.active_children():
            os.kill(process.pid, signal.SIGKILL)

    file = tmp_path / "state.json"
    with pytest.raises(CampaignError, match=r"one of the seeds \d+:\d+, \d+:\d+") as caught:
        run_campaign(range(100_000), **SMALL, jobs=2, resume=file, progress=kill_one)
    assert isinstance(caught.value.__cause__, BrokenProcessPool)
    done = json.loads(file.read_text())["figures"]["schedules"]
    assert 0 < done < 100_000
    assert not multiprocessing.active_children()


# --- What a program brings along ---------------------------------------------------------------------------------


OWN = {"engine": FORGETFUL, "validators": 1, "profile": Profile(power_cuts=2, duration_ms=2_000)}


@pytest.mark.slow
def test_an_own_engine_and_profile_run_in_any_executor():
    single = [run_schedule(seed, **OWN) for seed in range(4)]
    red = [outcome for outcome in single if not outcome.ok]
    assert red
    here = run_campaign(range(4), **OWN, executor=Inline())
    assert [(each.seed, each.replay) for each in here.figures.findings] == [(each.seed, each.replay) for each in red]
    assert red[0].replay.startswith(f"run_schedule({red[0].seed}, engine=mine, validators=1, profile=Profile(")
    assert sums(run_campaign(range(4), **OWN, jobs=2)) == sums(here)


@pytest.mark.slow
def test_an_engine_that_processes_cannot_import_is_rejected():
    raft = load_engine("raft")
    own = {**SMALL, "engine": msgspec.structs.replace(raft, build=lambda *given: raft.build(*given))}
    with pytest.raises(ConfigurationError, match=r"cannot pickle .* for a worker process: .*an executor with threads"):
        run_campaign(range(2), **own)
    with ThreadPoolExecutor(1) as threads:
        assert run_campaign(range(2), **own, executor=threads).ok
    code = (
        "import bftkit, bftkit.testing, msgspec\n"
        "def build(*given): return raft.build(*given)\n"
        "raft = bftkit.load_engine('raft')\n"
        "bftkit.testing.run_campaign(range(2), engine=msgspec.structs.replace(raft, build=build), jobs=1)\n"
    )
    done = subprocess.run([sys.executable, "-c", code], capture_output=True, text=True, timeout=60, check=False)
    assert "cannot import an interactively defined engine" in done.stderr


def test_a_resume_file_accepts_an_own_profile_but_no_own_engine(instant, tmp_path):
    file, storm = tmp_path / "state.json", Profile(crashes=2, swaps=1)
    with pytest.raises(ConfigurationError, match="cannot store a custom engine"):
        run_campaign(range(2), **OWN, resume=file, executor=Inline())
    assert not file.exists()
    how = {**SMALL, "resume": file, "executor": Inline()}
    run_campaign(range(2), **how, profile=storm)
    assert run_campaign(range(4), **how, profile=storm).figures.schedules == 4
    with pytest.raises(ConfigurationError, match=r"profile was Profile\(crashes=2, swaps=1\), not calm"):
        run_campaign(range(4), **how, profile="calm")


# --- Parts, and going on -----------------------------------------------------------------------------------------


@given(st.integers(0, 1_000), st.integers(1, 60), st.integers(1, 9))
def test_parts_lie_side_by_side_and_are_equally_large(start, count, parts):
    seeds = range(start, start + count)
    parts = min(parts, count)
    found = [shard_of(seeds, part, parts) for part in range(1, parts + 1)]
    assert [seed for part in found for seed in part] == list(seeds)
    assert max(map(len, found)) - min(map(len, found)) <= 1


@pytest.mark.slow
def test_parts_add_up_to_the_whole():
    whole = run_campaign(range(5), **SMALL, executor=Inline()).figures
    total = Figures()
    for part in (1, 2, 3):
        total.add(run_campaign(range(5), **SMALL, executor=Inline(), shard=(part, 3)).figures)
    whole.cpu_s = total.cpu_s = 0.0
    assert total == whole


@given(st.lists(st.tuples(st.integers(0, 40), st.integers(1, 9)), max_size=8), st.integers(0, 30), st.integers(0, 30))
def test_missing_seeds_are_those_not_added(wishes, start, count):
    state = CampaignState(Plan("raft", (1,), "all"), "x")
    done: dict[int, bool] = {}
    for first, length in wishes:
        for part in state.missing(range(first, first + length)):
            state.add(part, Figures(schedules=len(part)))
            done.update(dict.fromkeys(part, True))
    assert state.figures.schedules == len(done)
    assert [seed for each in state.done for seed in range(*each)] == sorted(done)
    assert all(one[1] < other[0] for one, other in zip(state.done, state.done[1:], strict=False))
    seeds = range(start, start + count)
    assert [seed for part in state.missing(seeds) for seed in part] == [seed for seed in seeds if seed not in done]


@pytest.mark.slow
def test_a_campaign_that_was_interrupted_goes_on(tmp_path):
    file = tmp_path / "state.json"
    how = {**SMALL, "profile": "crash", "resume": file, "chunk_size": 1}

    def interrupt(progress):
        if progress.done >= 2:
            raise KeyboardInterrupt

    for executor in (Inline(), None):
        with pytest.raises(KeyboardInterrupt):
            run_campaign(range(14), **how, executor=executor, jobs=2, progress=interrupt)
        assert not multiprocessing.active_children()
    assert [path.name for path in tmp_path.iterdir()] == ["state.json"]
    before = json.loads(file.read_text())
    assert 2 <= before["figures"]["schedules"] < 14
    executor = Inline()
    told = []
    result = run_campaign(range(14), **how, executor=executor, progress=told.append)
    assert sum(executor.portions) == 14 - before["figures"]["schedules"]
    assert told[-1].planned == 14
    assert sums(result) == sums(run_campaign(range(14), **SMALL, profile="crash", executor=Inline()))
    assert sums(run_campaign(range(14), **how, executor=executor)) == sums(result)
    assert sum(executor.portions) == 14 - before["figures"]["schedules"], "all was done already"
    assert run_campaign(range(15), **how, executor=executor).figures.schedules == 15


def test_a_file_of_other_sources_is_refused(instant, tmp_path, monkeypatch):
    file = tmp_path / "state.json"
    run_campaign(range(4), **SMALL, executor=Inline(), resume=file)
    monkeypatch.setattr(program, "digest_of_sources", lambda roots: "changed")
    program.installation.cache_clear()
    try:
        with pytest.raises(ConfigurationError, match=r"the sources have changed: .* sources changed"):
            run_campaign(range(8), **SMALL, executor=Inline(), resume=file)
    finally:
        program.installation.cache_clear()


def test_a_file_of_another_campaign_is_refused(instant, tmp_path):
    file = tmp_path / "state.json"
    run_campaign(range(4, 8), **SMALL, executor=Inline(), resume=file)

    def refusal(seeds=range(4, 8), **changes):
        with pytest.raises(ConfigurationError) as caught:
            run_campaign(seeds, **{**SMALL, "executor": Inline(), "resume": file, **changes})
        return str(caught.value)

    assert "profile was all, not calm" in refusal(profile="calm")
    assert "engine was raft, not pbft" in refusal(engine="pbft", validators=4)
    assert "seeds 4:8 are done, but are outside of 5:9" in refusal(range(5, 9))
    document = json.loads(file.read_text())
    file.write_text(json.dumps({**document, "program": "bftkit 0"}))
    assert "the sources have changed: it was started with bftkit 0, but this is Python 3." in refusal()
    file.write_text(json.dumps({**document, "format": 9}))
    assert "its format is 9" in refusal()
    file.write_text("{}")
    assert "invalid campaign state" in refusal()
    file.unlink()
    file.mkdir()
    assert "cannot read" in refusal()
    assert "cannot write" in refusal(resume=tmp_path / "none" / "state.json")


@pytest.mark.slow
def test_unused_behaviours_are_listed():
    result = run_campaign(range(2), engine="pbft", profile="byzantine", executor=Inline())
    used = {name.removeprefix("validator ") for name in result.figures.faults_hit if name.startswith("validator ")}
    assert used
    assert sorted((*used, *result.behaviours_not_hit)) == sorted(ROLES)
