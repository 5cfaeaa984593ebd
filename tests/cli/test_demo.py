"""`bftkit demo`: its output, its exit codes, and what it leaves behind."""

import io
import json
import os
import signal
import subprocess
import sys
import tempfile

import psutil
import pytest
from rich.console import Console

from bftkit.bench import demo
from bftkit.bench.real import testnet
from bftkit.bench.real.messages import Counters, Status
from bftkit.cli.demo import Screen, closing_lines
from bftkit.cli.main import CHECK_FAILED, FINE, UNSAFE, USAGE, run


@pytest.fixture
def short_demo(monkeypatch, tmp_path, capsys):
    """Run the demo with few transactions, check that it has cleaned up, and return its code, result and narration."""
    monkeypatch.setattr(demo, "STEP_TRANSACTIONS", 20)
    monkeypatch.setattr(tempfile, "tempdir", str(tmp_path))

    def short_demo(*options):
        code, printed = run(["demo", "--json", *options]), capsys.readouterr()
        assert not [each for each in psutil.Process().children() if "bftkit.bench.real.member" in each.cmdline()]
        assert not [*tmp_path.iterdir()]
        return code, json.loads(printed.out), printed.err

    return short_demo


@pytest.mark.processes
@pytest.mark.network
@pytest.mark.timeout(900)
class TestWithProcesses:
    @pytest.mark.parametrize(("engine", "successor"), [("pbft", "hotstuff"), ("hotstuff", "raft"), ("raft", "pbft")])
    @pytest.mark.quick("pbft-hotstuff")
    def test_all_steps_succeed_in_order(self, short_demo, engine, successor):
        code, result, narration = short_demo("--engine", engine, "--swap", successor)
        assert (code, result["verdict"], result["problems"]) == (FINE, "ok", [])
        assert [result[name] for name in ("lost", "duplicated", "unknown", "agreeing", "correct")] == [0, 0, 0, 3, 3]
        assert [step["name"] for step in result["steps"]] == ["kill", "restart", "lie", "swap"]
        victim, restarted, liar, swapped_to = (step["target"] for step in result["steps"])
        assert (restarted, swapped_to) == (victim, successor)
        assert f"{liar} is convicted by evidence in final block" in narration
        assert max(map(len, narration.splitlines())) <= 80

    def test_a_repeated_transaction_is_a_violation(self, short_demo, monkeypatch):
        calls_in = demo.calls_in
        monkeypatch.setattr(demo, "calls_in", lambda block, size: 2 * calls_in(block, size))
        for step in ("_kill_the_leader", "_restart", "_lie", "_swap"):
            monkeypatch.setattr(demo.Demo, step, lambda *_: None)
        code, result, _ = short_demo()
        assert (code, result["verdict"], result["lost"]) == (UNSAFE, "violated", 0)
        assert result["duplicated"] >= result["committed"] > 0

    def test_a_validator_that_ends_by_itself_fails_the_demo(self, short_demo, monkeypatch):
        monkeypatch.setattr(testnet, "KEY_FILE", "elsewhere.key")
        code, result, _ = short_demo()
        assert (code, result["verdict"], result["steps"]) == (CHECK_FAILED, "incomplete", [])
        assert "ended with code 1" in result["problems"][0]

    @pytest.mark.parametrize("number", [signal.SIGINT, signal.SIGTERM], ids=["interrupt", "terminate"])
    @pytest.mark.quick("interrupt")
    def test_a_signal_leaves_no_process_and_no_directory(self, number, tmp_path):
        command, environment = [sys.executable, "-m", "bftkit", "demo"], os.environ | {"TMPDIR": str(tmp_path)}
        with psutil.Popen(command, stdout=subprocess.PIPE, stderr=subprocess.STDOUT, env=environment) as process:
            next(line for line in process.stdout if b"connected" in line)
            validators, directories = process.children(), [*tmp_path.iterdir()]
            process.send_signal(number)
            assert b"Traceback" not in process.stdout.read()
            assert process.wait() != FINE
        assert (len(validators), len(directories)) == (4, 1)
        assert not any(each.is_running() for each in validators)
        assert not [*tmp_path.iterdir()]


@pytest.mark.parametrize(
    ("options", "words"),
    [("--engine nonsense", "nonsense"), ("--swap pbft", "another engine"), ("--swap solo", "solo")],
)
def test_unusable_engines_are_refused_before_anything_starts(options, words, capsys):
    assert run(["demo", *options.split()]) == USAGE
    printed = capsys.readouterr()
    assert (printed.out, words in printed.err) == ("", True)


def test_the_verdict_names_everything_that_is_wrong():
    counts = {
        "committed": 1234567,
        "lost": 2,
        "duplicated": 0,
        "unknown": 100,
        "height": 9,
        "agreeing": 2,
        "correct": 3,
    }
    result = demo.DemoResult(
        verdict="violated", problems=["n1 differs"], steps=[], equal_state=False, fsync=False, seconds=1, **counts
    )
    assert closing_lines(result) == [
        "! n1 differs",
        "verdict violated: 1,234,567 transactions final, 2 lost, 0 repeated, 100 unanswered",
        "2/3 correct validators agree · 9 headers verified · no fsync to a disk",
    ]


@pytest.mark.parametrize("is_terminal", [False, True])
def test_only_a_terminal_gets_the_table(is_terminal):
    stream, fields = io.StringIO(), {"power": 1, "peers": 1, "counters": Counters([]), "counts": None}
    status = Status(height=1234, app_hash=b"\xab" * 32, engine="pbft", leader=b"1", **fields)
    screen = Screen(Console(file=stream, width=80, force_terminal=is_terminal, color_system=None, _environ={}))
    with screen.live:
        screen.log(0.0, "head")
        screen.show({1: status}, [b"0", b"1"], 12_345)
        screen.log(3.04, "x killed\nn0")
    if is_terminal:
        shown = " ".join(stream.getvalue().split())
        assert "12,345 transactions final" in shown
        assert "n0 down n1 (leader) pbft 1 1,234 abababababab " in shown
    else:
        assert stream.getvalue() == "head\n t= 3.0s  x killed\n          n0\n"
