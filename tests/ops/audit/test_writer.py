"""Audit entries wait for the disk in a bounded queue, in order, and no failure of the disk reaches the caller."""

import shutil
import threading
import time
from random import Random

import pytest

from bftkit.chain import FileStorage
from bftkit.ops.audit import writer as audit_writer
from bftkit.ops.audit.verify import read_entries
from bftkit.ops.audit.writer import AuditWriter
from bftkit.testing.faults.disk import SimulatedDisk
from tests.ops.audit.logs import documents, entry, numbers, verdict_on


@pytest.fixture(autouse=True)
def _fast_retries(monkeypatch):
    monkeypatch.setattr(audit_writer, "RETRY_S", 0.002)
    monkeypatch.setattr(audit_writer, "MAX_QUEUED", 20)


def until(condition) -> None:
    deadline = time.monotonic() + 60
    while not condition():
        assert time.monotonic() < deadline
        time.sleep(0.002)


def test_a_disk_that_hangs_delays_neither_an_entry_nor_the_stop():
    disk, may_go, syncing = SimulatedDisk(Random(1)), threading.Event(), threading.Event()

    def hang(operation: str, path: str) -> None:
        if operation == "sync":
            syncing.set()
            may_go.wait(60)

    disk.before = hang
    writer = AuditWriter(lambda: disk, lambda _: [entry(1)])
    assert syncing.wait(60)
    for number in range(2, 20):
        writer.put(entry(number))
    assert (writer.depth, writer.close(0)) == (19, False)
    may_go.set()
    assert writer.close(60)
    assert numbers(disk) == list(range(1, 20))


def test_the_writer_waits_for_a_full_disk_and_records_what_it_has_dropped():
    disk = SimulatedDisk(Random(1))
    disk.fill()
    writer = AuditWriter(lambda: disk, lambda _: [])
    for number in range(1, 26):
        writer.put(entry(number))
    until(lambda: writer.problem)
    disk.make_room()
    assert writer.close(60)
    assert (numbers(disk), writer.problem, verdict_on(disk).problem) == (list(range(1, 21)), None, None)
    assert documents(disk)[-1]["details"] == {"counts": {"change.adopted": 5}}


def test_a_stop_on_a_full_disk_reports_the_loss():
    disk = SimulatedDisk(Random(1))
    disk.fill()
    assert not AuditWriter(lambda: disk, lambda _: [entry(1)]).close(60)


def test_a_log_that_is_deleted_under_a_running_node_says_so(tmp_path):
    writer = AuditWriter(lambda: FileStorage(tmp_path / "audit"), lambda _: [entry(1)])
    until(lambda: writer.head.sequence)
    shutil.rmtree(tmp_path / "audit")
    writer.put(entry(2))
    assert writer.close(60)
    found = [(each.sequence, each.action) for each in read_entries(tmp_path / "audit")]
    assert found == [(2, "audit.damaged"), (3, "change.adopted")]
