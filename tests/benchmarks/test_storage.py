"""`benchmarks.storage`: a log is written and read back."""

import json

from benchmarks.storage import GROUPS, main
from bftkit.cli.main import FINE
from tests.bench.report.reader import Reader


def test_the_log_is_measured_under_each_load(tmp_path, capsys):
    assert main(["--seconds", "0.1", "--dir", str(tmp_path), "--json"]) == FINE
    shown = capsys.readouterr()
    assert "busy load: 0.1 s" in shown.err
    document = json.loads(shown.out)
    assert [each["load"] for each in document["loads"]] == list(GROUPS)
    for each in document["loads"]:
        assert each["replayed"] == each["records"] >= each["syncs"] > 0
        assert each["bytes_on_disk"] >= each["payload_bytes"] > 0
        assert 0 < each["latency_ms"]["p50"] <= each["latency_ms"]["p99"] <= each["latency_ms"]["max"]
    assert list(tmp_path.iterdir()) == []


def test_the_table_has_a_row_for_each_load(tmp_path, capsys):
    assert main(["--seconds", "0.1", "--dir", str(tmp_path)]) == FINE
    lines = capsys.readouterr().out.splitlines()
    head = next(place for place, line in enumerate(lines) if line.startswith("load"))
    assert [line.split()[0] for line in lines[head + 1 : head + 3]] == ["quiet", "busy"]


def test_the_page_has_a_bar_for_each_load(tmp_path):
    assert main(["--seconds", "0.1", "--html", str(tmp_path / "page.html")]) == FINE
    read = Reader((tmp_path / "page.html").read_text("utf-8"))
    assert set(GROUPS) <= set(read.drawn)
    assert "busy" in read.text
