"""`benchmarks.gateway` runs, at a small size."""

import pytest

from benchmarks.gateway import report

pytestmark = [pytest.mark.slow, pytest.mark.processes, pytest.mark.network]
SMALL = ["--engine", "raft", "--replicas", "1", "--seconds", "1"]


def test_every_reader_gets_every_event(capsys):
    report(["readers", *SMALL, "--readers", "20"])
    assert "20 readers: 40 of 40 events" in capsys.readouterr().out


def test_another_client_is_served_during_the_overload(capsys):
    report(["overload", *SMALL, "--connections", "20"])
    assert " calls, 0 failed" in capsys.readouterr().out
