"""`python -m tests.mutants`."""

import pytest

from tests.mutants import __main__ as command
from tests.mutants.runner import MutantResult

NAMES = ["raft: any log will do", "pbft: VIEW-CHANGE without P"]


@pytest.mark.slow
def test_mutants_that_are_found_make_the_check_pass(capsys):
    assert command.main(NAMES) == 0
    lines = capsys.readouterr().out.splitlines()
    assert all(line.startswith("found") and name in line for name, line in zip(NAMES, lines, strict=False))
    assert lines[-1] == "2 mutants, 0 survive"


@pytest.mark.parametrize(("stale", "word"), [(False, "SURVIVES"), (True, "STALE")])
def test_a_survivor_is_a_failed_check(capsys, monkeypatch, stale, word):
    result = MutantResult("mine", caught=False, seconds=1, stale=stale)
    monkeypatch.setattr(command, "run_mutants", lambda names, executor, progress: progress(result) or [result])
    assert command.main([]) == 1
    assert word in capsys.readouterr().out


def test_an_unknown_name_is_refused(capsys):
    assert command.main(["no such mutant"]) == 2
    assert "there is no mutant 'no such mutant'" in capsys.readouterr().err
