"""Smoke tests for the maintainers' benchmark scripts, and checks of the tables that they generate."""

import json
import re
import subprocess
import sys

import anyio
import pytest

from benchmarks import ablation, engines, event_readers, large_state, networks, publishing, real, storage
from bftkit.bench.results import RunEvent, Runs
from bftkit.cli.main import FINE
from tests.bench.report.measured import made_up
from tests.cli.bench.test_run import MEASURED
from tests.house.sources import ROOT


@pytest.mark.parametrize("page", engines.PAGES, ids=lambda page: page.stem)
def test_the_engine_tables_match_the_saved_results(page):
    text = page.read_text(encoding="utf-8")
    assert engines.TABLE.search(text)
    assert text == engines.filled(page, engines.saved())


def run_with(speed, **more):
    figures = {"throughput_tx_s": speed, "cpu_s_per_1000_tx": 100 / speed, "link_delays": 6}
    figures |= {"committed_bytes_per_s": 128 * speed, "throughput_error": 0.05, "generator_cpu_share": 0.5}
    return made_up(
        **MEASURED | {"engine": "pbft", "validators": 4, "payload_bytes": 128, "outstanding": 1} | figures | more
    )


def test_the_table_of_real_processes_keeps_its_warnings():
    runs = Runs(mode="real", runs=[run_with(1234), run_with(20, warnings=["busy_machine"]), run_with(30)])
    table = engines.tables(engines.saved() | dict.fromkeys(engines.REAL, runs))["real"]
    assert "per second (busy_machine) | 1,230 | 20 | 30 |" in table


def test_a_row_of_signed_transactions_has_its_fault_model_its_error_and_its_bytes():
    row = real.signed_row(run_with(2000, workers=1))
    assert row[:4] == ["pbft (Byzantine)", "1", "2,000 ± 5.0%", "256"]
    assert len(row) == 1 + len(real.SIGNED_COLUMNS)


def test_the_ablation_compares_a_variant_with_the_baselines_around_its_round():
    rows = ablation.rows_of(["fsync", "tls"], [*map(run_with, [100, 300, 150, 200, 400, 200, 200])])
    assert [row[1] for row in rows] == ["200", "2.00 times", "1.00 times", "2.00 times"]


def test_each_of_the_six_swaps_has_its_own_pause():
    rows = real.swap_rows(run_with(1, events=[RunEvent(at, "swap", commit_gap_ms=10 + at) for at in range(6)]))
    assert (len(rows), rows[0], rows[-1]) == (6, ["hotstuff to pbft", "14", "14"], ["raft to pbft", "10", "10"])


@pytest.mark.parametrize("name", [*real.TABLES, "ablation", "etcd", "idle"])
def test_each_result_is_published_with_its_version(name):
    assert (places := publishing.places_of(name))
    assert all(re.search(r"bftkit \d", each[0]) for each in places.values() if re.search(r"\d", each[0]))


def test_a_result_replaces_only_the_text_between_its_markers(tmp_path, monkeypatch):
    text = "<!-- benchmarks: a -->\n{}<!-- end -->\n<!-- benchmarks: b -->\nkept\n<!-- end -->\n"
    (page := tmp_path / "README.md").write_text(text.format("old\n"), "utf-8")
    monkeypatch.setattr(publishing, "ROOT", tmp_path)
    publishing.report("a", "new", publish=True)
    publishing.report("b", "new", publish=False)
    assert page.read_text("utf-8") == text.format("\nnew\n\n")


def output_of(words):
    return subprocess.check_output([sys.executable, "-m", *f"benchmarks.{words}".split()], cwd=ROOT, text=True)


def test_storage(capsys):
    assert storage.main(["--seconds", "0.1", "--json"]) == FINE
    assert [each["load"] for each in json.loads(capsys.readouterr().out)["loads"]] == ["quiet", "busy"]


@pytest.mark.slow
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
    def test_catch_up(self):
        assert json.loads(output_of("catch_up --engine raft --blocks 50"))["blocks_per_s"] > 0

    @pytest.mark.skipif(sys.platform != "linux", reason="only Linux counts the wakes of each thread")
    def test_idle(self):
        assert "| ABCI" in output_of("idle --repeat 1 --seconds 1")

    def test_guard(self):
        command = [sys.executable, "-m", "benchmarks.guard", "--runs=1", "--size=1000"]
        assert subprocess.run(command, cwd=ROOT, capture_output=True, check=True).stdout.count(b"times its plain") == 4

    def test_slow_query(self):
        command = [sys.executable, "-m", "benchmarks.slow_query", "--runs", "1", "--seconds", "0.5"]
        assert json.loads(subprocess.run(command, cwd=ROOT, capture_output=True, check=True).stdout)["rows"] > 0

    @pytest.mark.parametrize("change", ablation.CHANGES.values(), ids=ablation.CHANGES)
    def test_each_variant_orders_calls(self, change):
        with networks.network(validators=2, depth=change.depth, prepare=change.prepare) as chain:
            assert networks.puts(chain.directory, 1, callers=4).outcomes.succeeded

    def test_ablation(self):
        assert "| no syncs" in output_of("ablation fsync --repeat 1 --seconds 3 --callers 8")

    @pytest.mark.parametrize(("name", "row"), [("swaps", "| raft to pbft |"), ("signed", "| hotstuff")])
    def test_real(self, name, row):
        assert row in output_of(f"real {name} --repeat 1")

    def test_loop_pauses(self):
        assert len(json.loads(output_of("loop_pauses --seconds 1 --callers 4"))["nodes"]) == 4

    def test_each_full_node_follows_only_the_one_before_it(self):
        lag = json.loads(output_of("full_nodes --seconds 2 --rate 10 --full-nodes 2"))["lag"]
        assert [each["peers"] for each in lag.values()] == [2, 1]

    def test_overload(self):
        assert output_of("overload --seconds 1 --block-interval-ms 50").count("\n| ") == 4

    def test_flood(self):
        assert json.loads(output_of("flood --seconds 1 --connections 20"))["flooded"]["answers"].keys() >= {
            "200",
            "400",
        }
