"""The command line: verbs, exit codes, and one JSON document."""

import errno
import json
import os
import re
import subprocess
import sys
from pathlib import Path
from typing import Any

import click
import pytest

from bftkit.cli.main import CHECK_FAILED, FINE, UNSAFE, USAGE, Bftkit, cli, run, run_command
from bftkit.errors import ConfigurationError, EngineError, Rejected, StateDiverged


def test_version_and_help(capsys):
    assert run(["--version"]) == FINE
    assert capsys.readouterr().out.startswith("bftkit ")
    assert run(["--help"]) == FINE
    text = capsys.readouterr().out
    assert all(verb in text for verb in Bftkit.verbs)
    assert all(word in text for word in ("consensus", "Raft", "PBFT", "HotStuff"))
    assert text.index("See it run") < text.index("demo") < text.index("Test and measure") < text.index("sim ")
    assert set(Bftkit.verbs) >= {"abci", "bench", "check-app", "demo", "engine", "sim"}


def test_a_missing_module_is_named(capsys):
    assert run(["check-app", "no_such_module:Thing"]) == USAGE
    assert f"no module named no_such_module in the directory {Path.cwd()}" in capsys.readouterr().err


def test_every_verb_can_be_loaded_and_explains_itself():
    assert isinstance(cli, Bftkit)
    for verb in Bftkit.verbs:
        command: Any = cli.get_command(click.Context(cli), verb)
        assert command.help, verb
        for name in getattr(command, "commands", {}):
            assert command.commands[name].help, f"{verb} {name}"


@pytest.mark.parametrize("arguments", [["nonsense"], ["bench", "run", "--seconds", "many"], ["demo", "--nonsense"]])
def test_wrong_usage_is_2(arguments, capsys):
    assert run(arguments) == USAGE
    told = capsys.readouterr()
    assert (bool(told.err), told.out) == (True, "")


@pytest.mark.parametrize(
    ("arguments", "error", "kind"),
    [
        (["bench", "report", "typo"], "'typo' does not exist", "BadParameter"),
        (["engine", "new"], "Missing argument 'NAME'", "MissingParameter"),
        (["engine", "list", "--nonsense"], "No such option", "NoSuchOption"),
        (["sim", "twins", "--trace"], "needs --scenario", "UsageError"),
    ],
)
def test_wrong_usage_prints_one_json_document(arguments, error, kind, capsys):
    assert run([*arguments, "--json"]) == USAGE
    document = json.loads(capsys.readouterr().out)
    assert (error in document["error"], document["kind"]) == (True, kind)


@pytest.mark.parametrize(
    ("error", "code"),
    [
        (StateDiverged("x"), UNSAFE),
        (ConfigurationError("x"), USAGE),
        (EngineError("x"), USAGE),
        (Rejected("x"), CHECK_FAILED),
    ],
)
def test_errors_become_exit_codes(error, code, monkeypatch, capsys):
    def fail(*_, **__):
        raise error

    monkeypatch.setattr(cli, "main", fail)
    assert run(["engine", "list"]) == code
    assert str(error) in capsys.readouterr().err
    assert run(["engine", "list", "--json"]) == code
    assert json.loads(capsys.readouterr().out) == {"error": str(error), "kind": type(error).__name__} | (
        {"code": error.code} if isinstance(error, Rejected) else {}
    )


def test_an_inaccessible_file_is_named(tmp_path, capsys):
    (tmp_path / "file").touch()
    for options in ([], ["--json"]):
        assert run(["testnet", "new", str(tmp_path / "file" / "net"), "--abci", *options]) == USAGE
        told = capsys.readouterr()
        assert re.search(r"file/net\S*: Not a directory", told.err)
    assert json.loads(told.out)["kind"] == "ConfigurationError"


def test_a_full_disk_is_reported_without_a_traceback(monkeypatch, capsys):
    def fail(*_, **__):
        raise OSError(errno.ENOSPC, "No space left on device")

    monkeypatch.setattr(cli, "main", fail)
    assert run(["engine", "new", "fresh", "--json"]) == USAGE
    assert json.loads(capsys.readouterr().out) == {"error": "No space left on device", "kind": "ConfigurationError"}


def test_an_unwritable_report_is_rejected_before_measuring(tmp_path, capsys, monkeypatch):
    monkeypatch.setattr(os, "access", lambda path, mode: Path(path) != tmp_path)
    assert run(["bench", "simulate", "--html", str(tmp_path / "page.html")]) == USAGE
    assert "no permission to write to" in capsys.readouterr().err


@pytest.mark.full
def test_optimised_python_is_refused():
    done = subprocess.run(
        [sys.executable, "-O", "-c", "from bftkit.cli.main import main; main()"],
        capture_output=True,
        text=True,
        check=False,
    )
    assert done.returncode == USAGE
    assert "python -O" in done.stderr


def test_the_help_loads_no_event_loop():
    program = "import sys\nfrom bftkit.cli.main import run\nrun(['--version'])\nprint('anyio' in sys.modules)"
    done = subprocess.run([sys.executable, "-c", program], capture_output=True, text=True, check=True)
    assert done.stdout.splitlines()[-1] == "False"


def test_engines_are_listed(capsys):
    assert run(["engine", "list", "--json"]) == FINE
    found = json.loads(capsys.readouterr().out)["engines"]
    listed = {each["name"]: each["fault_model"] for each in found}
    assert {"hotstuff": "byzantine", "pbft": "byzantine"}.items() <= listed.items()
    assert run(["engine", "list"]) == FINE
    assert "pbft" in capsys.readouterr().out


@pytest.mark.full
@pytest.mark.parametrize("line", ["--help >/dev/full", "engine list --json >/dev/full", "--version >&-"])
def test_a_result_that_cannot_be_written_is_an_error(line):
    if "/dev/full" in line and sys.platform != "linux":
        pytest.skip("only Linux has /dev/full")
    command = ["/bin/sh", "-c", f'"$0" -m bftkit {line}', sys.executable]
    done = subprocess.run(command, capture_output=True, text=True, check=False)
    assert (done.returncode, len(done.stderr.splitlines())) == (USAGE, 1), done.stderr


@pytest.mark.parametrize(("value", "has_color"), [("", True), ("1", False)])
def test_no_color_removes_the_colors_in_a_terminal(monkeypatch, capsys, value, has_color):
    monkeypatch.setenv("NO_COLOR", value)
    monkeypatch.setattr(sys.stdout, "isatty", lambda: True)
    assert run_command(click.Command("verb", callback=lambda: click.secho("PASS", fg="green")), "verb", []) == FINE
    assert ("\x1b[" in capsys.readouterr().out) is has_color


def test_a_broken_pipe_is_a_failure_without_a_message():
    reader, writer = os.pipe()
    os.close(reader)
    with os.fdopen(writer, "wb") as pipe:
        arguments = [sys.executable, "-m", "bftkit", "engine", "list"]
        done = subprocess.run(arguments, stdout=pipe, stderr=subprocess.PIPE, check=False)
    assert (done.returncode, done.stderr) == (CHECK_FAILED, b"")
