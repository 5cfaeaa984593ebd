"""`bftkit demo`: its output, its exit codes, and what it leaves behind."""

import json
import os
import signal
import subprocess
import sys
import tempfile
from pathlib import Path

import psutil
import pytest

from bftkit.bench.demo import script
from bftkit.cli.demo import closing_lines
from bftkit.cli.main import CHECK_FAILED, FINE, UNSAFE, USAGE, run
from bftkit.errors import NotReady
from tests.ops.networks import eventually
from tests.ops.pages import overview_at


@pytest.fixture
def short_demo(monkeypatch, tmp_path, capsys):
    """Run the demo with few calls, check that it has cleaned up, and return its code, result and narration."""
    monkeypatch.setattr(script, "STEP_CALLS", 20)
    monkeypatch.setattr(tempfile, "tempdir", str(tmp_path))

    def short_demo(*options):
        before = psutil.Process().children()
        code, printed = run(["demo", "--json", *options]), capsys.readouterr()
        assert set(psutil.Process().children()) <= set(before)
        assert not [*tmp_path.iterdir()]
        return code, json.loads(printed.out), printed.err

    return short_demo


def started(directory, *options):
    command, environment = [sys.executable, "-m", "bftkit", "demo", *options], os.environ | {"TMPDIR": str(directory)}
    return psutil.Popen(command, stdout=subprocess.PIPE, stderr=subprocess.STDOUT, env=environment, encoding="utf-8")


@pytest.mark.processes
@pytest.mark.network
@pytest.mark.timeout(1_200)
class TestWithProcesses:
    """The README's test runs the whole demo in each check of a change."""

    @pytest.mark.slow
    @pytest.mark.parametrize(("engine", "successor"), [("pbft", "hotstuff"), ("hotstuff", "raft"), ("raft", "pbft")])
    def test_all_steps_succeed_in_order(self, short_demo, engine, successor):
        code, result, narration = short_demo("--engine", engine, "--swap", successor)
        assert (code, result["verdict"], result["problems"]) == (FINE, "ok", [])
        assert [result[name] for name in ("lost", "duplicated", "unknown", "agreeing", "correct")] == [0, 0, 0, 3, 3]
        assert [step["name"] for step in result["steps"]] == ["kill", "restart", "upgrade", "lie", "swap"]
        victim, restarted, _, liar, swapped_to = (step["target"] for step in result["steps"])
        assert (restarted, swapped_to) == (victim, successor)
        assert f"{liar} is convicted by evidence" in narration
        assert max(map(len, narration.splitlines())) <= 80

    @pytest.mark.slow
    def test_the_page_shows_the_steps_and_stays_until_a_signal(self, tmp_path):
        with started(tmp_path, "--web") as process:
            try:
                url = next(line.split()[-1] for line in process.stdout if "live page" in line)
                next(line for line in process.stdout if "keeps running" in line)
                kinds = {"start", "lie", "validators", "swap"}
                eventually(lambda: kinds <= {each["kind"] for each in overview_at(url)["timeline"]})
                height, nodes = overview_at(url)["height"], process.children()
                eventually(lambda: overview_at(url)["height"] > height + 3)
            finally:
                process.terminate()
            assert (process.stdout.read(), process.wait()) == ("", FINE)
        assert not [each for each in nodes if each.is_running()] + [*tmp_path.iterdir()]

    @pytest.mark.slow
    def test_a_repeated_call_is_a_violation(self, short_demo, monkeypatch):
        def stop(_):
            raise NotReady("enough")

        source = Path(script.__file__).with_name("tally.py").read_text(encoding="utf-8")
        monkeypatch.setattr(script, "_PROGRAM", source.replace("get(caller, 0) + 1", "get(caller, 0) + 2"))
        monkeypatch.setattr(script.Demo, "_crash", stop)
        code, result, _ = short_demo()
        assert (code, result["verdict"], result["lost"]) == (UNSAFE, "violated", 0)
        assert result["duplicated"] > 0

    def test_a_validator_that_ends_by_itself_fails_the_demo(self, short_demo, monkeypatch):
        monkeypatch.setattr(script, "_PROGRAM", f"import sys\nassert 'run' not in sys.argv\n{script._PROGRAM}")
        code, result, _ = short_demo()
        assert (code, result["verdict"], result["steps"]) == (CHECK_FAILED, "incomplete", [])
        assert "has exited with code 2" in result["problems"][0]

    @pytest.mark.parametrize("number", [signal.SIGINT, signal.SIGTERM], ids=["interrupt", "terminate"])
    @pytest.mark.quick("interrupt")
    def test_a_signal_leaves_no_process_and_no_directory(self, number, tmp_path):
        with started(tmp_path) as process:
            next(line for line in process.stdout if "bftkit status" in line)
            children, directories = process.children(), [*tmp_path.iterdir()]
            process.send_signal(number)
            assert "Traceback" not in process.stdout.read()
            assert process.wait() != FINE
        assert (len(children) >= 4, len(directories)) == (True, 1)
        eventually(lambda: not any(map(is_alive, children)))
        assert not [*tmp_path.iterdir()]

    def test_a_signal_during_the_start_of_a_command_does_not_leave_it_behind(self, monkeypatch):
        commands = []

        def interrupted(_, *, capture_output, check, **options):
            commands.append(subprocess.Popen(["sleep", "1000"], **options))
            raise KeyboardInterrupt

        monkeypatch.setattr(subprocess, "run", interrupted)
        with pytest.raises(KeyboardInterrupt), script.prepared_demo("pbft", "hotstuff", lambda *_: None):
            pass
        assert [each.wait() for each in commands] == [-signal.SIGKILL]


def is_alive(process):
    try:
        return process.status() != psutil.STATUS_ZOMBIE
    except psutil.NoSuchProcess:
        return False


@pytest.mark.parametrize(
    ("options", "words"),
    [("--engine nonsense", "nonsense"), ("--swap pbft", "another engine"), ("--swap solo", "solo")],
)
def test_unusable_engines_are_refused_before_anything_starts(options, words, capsys):
    assert run(["demo", *options.split()]) == USAGE
    printed = capsys.readouterr()
    assert (printed.out, words in printed.err) == ("", True)


def test_the_verdict_names_everything_that_is_wrong():
    counts = {"committed": 1234567, "lost": 2, "duplicated": 0, "unknown": 100, "agreeing": 2, "correct": 3}
    result = script.DemoResult(
        verdict="violated",
        problems=["n1 differs"],
        steps=[],
        equal_state=False,
        fsync=False,
        seconds=1,
        height=9,
        **counts,
    )
    assert closing_lines(result) == [
        "! n1 differs",
        "verdict violated: 1,234,567 calls final, 2 lost, 0 repeated, 100 unanswered",
        "2/3 correct validators agree at height 9 · no fsync to a disk",
    ]
