"""`wal inspect`: text, JSON and exit codes."""

from __future__ import annotations

import json

import pytest

from bftkit.admin.testnet import NewCluster, write_testnet
from bftkit.cli.main import CHECK_FAILED, FINE, USAGE, run
from bftkit.host.storage.files import FileStorage
from bftkit.host.storage.wal.log import Log
from bftkit.replication.replica.records import RecordKind


@pytest.fixture
def member(tmp_path):
    """A member's directory whose log has two records."""
    write_testnet(tmp_path / "net", NewCluster(base_port=0))
    directory = tmp_path / "net" / "n0"
    with Log.open(FileStorage(directory / "data"), "log", bytes(32)) as log:
        log.append(RecordKind.BODY, 0, b"the body")
        log.append(RecordKind.STEP, 0, b"the step")
    return directory


def test_a_log_is_found_from_any_of_its_directories(member, capsys):
    for directory in (member, member / "data", member / "data" / "log"):
        assert run(["wal", "inspect", str(directory), "--json"]) == FINE
        document = json.loads(capsys.readouterr().out)
        assert document["records"] == [{"epoch": 0, "kind": kind, "records": 1} for kind in ("step", "body")]
        assert (document["ok"], document["starts"], document["durable_index"]) == (True, True, 2)
    assert run(["wal", "inspect", str(member)]) == FINE
    shown = capsys.readouterr().out
    assert "records 1 to 2" in shown
    assert "epoch 0: 1 step, 1 body" in shown


def test_damage_is_explained_and_fails_the_check(member, capsys):
    (segment,) = (member / "data" / "log").glob("*.log")
    content = segment.read_bytes()
    for damaged, says in (
        (b"body", "the node can start from this log"),
        (b"step", "the node cannot start from this log"),
    ):
        segment.write_bytes(content.replace(damaged, b"????"))
        assert run(["wal", "inspect", str(member)]) == CHECK_FAILED
        shown = capsys.readouterr().out
        assert f"{segment.name} at offset {content.index(b'the ' + damaged) - 72}: its payload is damaged" in shown
        assert says in shown


def test_a_directory_without_a_log_is_a_matter_of_usage(tmp_path, capsys):
    assert run(["wal", "inspect", str(tmp_path)]) == USAGE
    assert "there is no log" in capsys.readouterr().err
