"""Smoke tests for the maintainers' benchmark scripts, and checks of the tables that they generate."""

import json
import subprocess
import sys

import anyio
import pytest

from benchmarks import engines, event_readers, large_state, storage
from bftkit.cli.main import FINE
from tests.house.sources import ROOT


@pytest.mark.parametrize("page", engines.PAGES, ids=lambda page: page.stem)
def test_the_engine_tables_match_the_saved_results(page):
    text = page.read_text(encoding="utf-8")
    assert engines.TABLE.search(text)
    assert text == engines.filled(page, engines.saved())


def test_storage(capsys):
    assert storage.main(["--seconds", "0.1", "--json"]) == FINE
    assert [each["load"] for each in json.loads(capsys.readouterr().out)["loads"]] == ["quiet", "busy"]


@pytest.mark.processes
@pytest.mark.network
def test_many_readers_of_a_full_node_get_each_event():
    assert event_readers.run(readers=300, rate=20, seconds=1)["delivered"] == 300 * 20


@pytest.mark.slow
def test_a_node_that_has_missed_100_of_200_000_rows_fetches_at_most_a_tenth(tmp_path):
    anyio.run(large_state.fill, tmp_path, 200_000)
    fetched, size = anyio.run(large_state.repair_bytes, tmp_path, 200_000, 100)
    assert 100 * large_state.ROW_BYTES < fetched <= size // 10


@pytest.mark.slow
@pytest.mark.processes
@pytest.mark.network
class TestWithProcesses:
    def test_validators(self):
        command = [sys.executable, "-m", "benchmarks.validators", "raft", "128", "1", "--catch-up"]
        figures = json.loads(subprocess.run(command, cwd=ROOT, capture_output=True, check=True).stdout)
        assert figures["catch_up_blocks_per_s"] > 0

    def test_signer(self):
        command = [sys.executable, "-m", "benchmarks.signer", "2"]
        assert subprocess.run(command, cwd=ROOT, capture_output=True, check=True).stdout.count(b"barrier") == 3

    def test_slow_query(self):
        command = [sys.executable, "-m", "benchmarks.slow_query", "--runs", "1", "--seconds", "0.5"]
        assert json.loads(subprocess.run(command, cwd=ROOT, capture_output=True, check=True).stdout)["rows"] > 0

    @pytest.mark.parametrize("words", ["admit 0 99", "threads 2 99", "light 0 3", "transfers 40 1", "valid 0 1"])
    def test_transactions(self, words):
        command = [sys.executable, "-m", "benchmarks.transactions", *words.split()]
        assert json.loads(subprocess.run(command, cwd=ROOT, capture_output=True, check=True).stdout)
