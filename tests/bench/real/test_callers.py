"""`bftkit bench run` with a replicated class."""

import json
import signal
import subprocess
import sys

import anyio
import psutil
import pytest

from bftkit.bench.load.ycsb import YcsbLoad
from bftkit.bench.real.callers import Nodes
from bftkit.cli.main import CHECK_FAILED, FINE, UNSAFE, run
from bftkit.errors import CallExpired, NotReady, OutcomeUnknown

CLASSES = "tests.bench.load.classes"
FAILURE = "failed with DivisionByZero"
SMALL = "--engine raft --validators 1 --seconds 1"


def with_processes(test):
    return pytest.mark.processes(pytest.mark.network(pytest.mark.timeout(600)(test)))


@pytest.fixture
def measure(capsys, tmp_path, monkeypatch):
    monkeypatch.setattr("bftkit.bench.plan.WARM_UP_S", 0)

    def measure(options, code=FINE):
        assert run(["bench", "run", "--json", f"--dir={tmp_path}", *options.split()]) == code
        assert not [*tmp_path.iterdir()]
        commands = [each.as_dict(["cmdline"], ad_value=[])["cmdline"] for each in psutil.Process().children()]
        assert not [each for each in commands if "bftkit.bench.real.member" in each]
        document = json.loads(capsys.readouterr().out)
        return document.get("error") or document["runs"][0]

    return measure


class FlakyClient:
    """Raises the given errors, and then answers."""

    def __init__(self, *errors):
        self.errors, self.sent = [*errors], []

    def now_ms(self):
        return 0

    async def submit_call(self, call):
        self.sent.append(call)
        if self.errors:
            raise self.errors.pop()
        return b"result"

    query = submit_call


def test_a_call_is_repeated_with_its_key_after_each_timeout_and_the_next_goes_to_another_node():
    timeout = OutcomeUnknown("no result")
    timeout.__cause__ = NotReady("no node has answered")
    nodes = Nodes([first := FlakyClient(timeout, timeout), second := FlakyClient(NotReady("no answer"))])
    assert anyio.run(nodes.submit, b"command") == anyio.run(nodes.query, b"query") == b"result"
    assert (first.sent, second.sent, nodes.timeouts) == (3 * first.sent[:1], 2 * [b"query"], 3)


def test_a_call_is_not_repeated_after_a_final_error():
    with pytest.raises(CallExpired):
        anyio.run(Nodes([FlakyClient(CallExpired("too late"))]).submit, b"command")


@pytest.mark.slow
@with_processes
def test_ycsb_is_checked_after_a_swap_and_a_restart(measure):
    options = "--engine raft --validators 2 --seconds 1 --link-ms 1 --fault engine:pbft@0 --fault restart:n0@0.5"
    found = measure(f"--workload ycsb-f --records 60 --rate 40 {options}")
    assert found["workload"] == "ycsb-f (60 records, zipfian)"
    assert {(event["kind"], event["target"]) for event in found["events"]} == {("swap", "pbft"), ("restart", "n0")}
    assert (found["lost"], found["duplicated"], found["wrong_answers"], found["unknown"]) == (0, 0, 0, 0)
    assert set(found["operations"]) <= {"read", "read-modify-write"}
    assert found["outcomes"]["succeeded"] > 0 == found["outcomes"]["rejected"] == found["outcomes"]["failed"]


@with_processes
def test_wrong_contents_of_the_table_make_a_run_unsafe(measure, monkeypatch):
    monkeypatch.setattr(YcsbLoad, "_expected_fields", lambda self, key: [])
    assert measure(f"--workload ycsb-c --records 3 --callers 1 {SMALL}", UNSAFE)["wrong_answers"] == 3


@with_processes
def test_rejected_and_failed_calls_of_an_own_class_are_counted(measure):
    found = measure(f"--application {CLASSES}:Shop --genesis-argument price=0.10 --queries 10 {SMALL}")
    outcomes = found["outcomes"]
    assert min(outcomes["succeeded"], outcomes["rejected"], outcomes["failed"]) > 0
    assert outcomes["reasons"] == {"rejected: sold out": outcomes["rejected"], FAILURE: outcomes["failed"]}
    assert (found["outstanding"], found["payload_bytes"], found["equal_state"]) == (64, None, True)
    assert "unsuccessful" in found["warnings"]


@with_processes
def test_a_class_whose_calls_all_fail_has_no_throughput(measure):
    error = measure(f"--application {CLASSES}:Broken {SMALL}", CHECK_FAILED)
    assert "measured calls succeeded" in error
    assert "KeyError" in error


@pytest.mark.slow
@with_processes
def test_ctrl_c_leaves_no_process_and_no_file(tmp_path):
    options = f"bench run --workload ycsb-a --records 10 --engine raft --validators 1 --seconds 500 --dir={tmp_path}"
    with subprocess.Popen([sys.executable, "-m", "bftkit", *options.split()], stderr=subprocess.PIPE, text=True) as cli:
        try:
            next(line for line in cli.stderr if "per second" in line)
            members = psutil.Process(cli.pid).children(recursive=True)
        finally:
            cli.send_signal(signal.SIGINT)
        assert cli.stderr.read().split()[-1:] == ["stopped"]
    assert members
    assert ([each for each in members if each.is_running()], [*tmp_path.iterdir()]) == ([], [])
