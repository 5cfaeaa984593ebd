"""`bftkit bench storage`: every installed storage is written and read back."""

import json
import sys

from bftkit.bench.storage import GROUPS
from bftkit.cli.main import FINE, run
from bftkit.storage.backends import KINDS


def test_each_installed_storage_is_measured_under_each_load(tmp_path, capsys):
    assert run(["bench", "storage", "--seconds", "0.1", "--dir", str(tmp_path), "--json"]) == FINE
    shown = capsys.readouterr()
    assert "busy load: 0.1 of 0.1 s" in shown.err
    document = json.loads(shown.out)
    assert [(each["storage"], each["load"]) for each in document["storages"]] == [
        (kind, load) for load in GROUPS for kind in KINDS
    ]
    for each in document["storages"]:
        assert each["replayed"] == each["records"] >= each["syncs"] > 0
        assert each["bytes_on_disk"] >= each["payload_bytes"] > 0
        assert 0 < each["latency_ms"]["p50"] <= each["latency_ms"]["p99"] <= each["latency_ms"]["max"]
    assert document["environment"]["libraries"]["lmdb"]
    assert list(tmp_path.iterdir()) == []


def test_a_storage_that_is_not_installed_is_reported_as_left_out(tmp_path, capsys, monkeypatch):
    monkeypatch.setitem(sys.modules, "lmdb", None)
    assert run(["bench", "storage", "--seconds", "0.1", "--dir", str(tmp_path)]) == FINE
    lines = capsys.readouterr().out.splitlines()
    head = next(place for place, line in enumerate(lines) if line.startswith("storage"))
    assert [line.split()[:2] for line in lines[head + 1 : head + 3]] == [["files", "quiet"], ["files", "busy"]]
    assert lines[head + 3].startswith("left out: the LMDB storage needs")
