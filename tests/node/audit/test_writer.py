"""Audit entries wait for the disk in a bounded queue, in order, and the event loop does not wait for them."""

from __future__ import annotations

import threading
from random import Random

import anyio
import pytest

from bftkit.errors import StorageError, StorageFull
from bftkit.node.audit import writer as audit_writer
from bftkit.node.audit.entry import AuditAction, about_log
from bftkit.node.audit.file import AuditFile
from bftkit.node.audit.throttle import KINDS, PERIOD_MS, Throttle
from bftkit.node.audit.writer import MAX_QUEUED, AuditWriter
from bftkit.testing.faults.disk import SimulatedDisk
from tests.node.audit.audit_logs import entry
from tests.node.audit.test_file import numbers, told, verdict_on

pytestmark = pytest.mark.anyio


async def until(condition) -> None:
    with anyio.fail_after(60):
        while not condition():
            await anyio.sleep(0.001)


async def test_a_slow_disk_does_not_block_the_event_loop_and_the_order_is_kept():
    disk, may_go, syncing = SimulatedDisk(Random(1)), threading.Event(), threading.Event()

    def stand(operation: str, path: str) -> None:
        if operation == "sync":
            syncing.set()
            assert may_go.wait(20)

    disk.before = stand
    writer = AuditWriter(AuditFile(disk))
    async with anyio.create_task_group() as tasks:
        tasks.start_soon(writer.run)
        writer.put(entry(1))
        await until(syncing.is_set)
        for number in range(2, 20):
            writer.put(entry(number))
        assert writer.depth == 19
        may_go.set()
        await until(lambda: not writer.depth)
        tasks.cancel_scope.cancel()
    assert numbers(disk) == list(range(1, 20))


async def test_the_writer_waits_for_a_full_disk_and_counts_dropped_entries(monkeypatch):
    monkeypatch.setattr(audit_writer, "FULL_DISK_RETRY_S", 0.001)
    disk, refused = SimulatedDisk(Random(1)), threading.Event()
    writer = AuditWriter(AuditFile(disk))
    disk.fill(then=refused.set)
    async with anyio.create_task_group() as tasks:
        tasks.start_soon(writer.run)
        for number in range(1, MAX_QUEUED + 6):
            writer.put(entry(number))
        assert (writer.depth, writer.missed) == (MAX_QUEUED, 5)
        await until(refused.is_set)
        disk.make_room()
        await until(lambda: not writer.depth)
        writer.put(entry(2_000))
        await until(lambda: not writer.depth)
        tasks.cancel_scope.cancel()
    assert numbers(disk) == [*range(1, MAX_QUEUED + 1), 2_000]
    assert (told(disk)[-2]["action"], told(disk)[-2]["details"]) == ("audit.missed", {"count": 5})


async def test_a_failed_disk_ends_the_writer():
    disk = SimulatedDisk(Random(1))
    writer = AuditWriter(AuditFile(disk))
    disk.fail("sync")
    writer.put(entry(1))
    with pytest.raises(StorageError, match="injected"):
        await writer.run()
    operations = disk.operations
    writer.close()
    assert disk.operations == operations


async def test_closing_writes_all_waiting_entries_or_raises():
    disk = SimulatedDisk(Random(1))
    writer = AuditWriter(AuditFile(disk))
    writer.put(entry(1))
    writer.put(entry(2))
    disk.fill()
    with pytest.raises(StorageFull):
        writer.close()
    disk.make_room()
    writer.close()
    assert (numbers(disk), verdict_on(disk).ok) == ([1, 2], True)


def test_repeated_and_very_many_different_events_are_throttled():
    throttle = Throttle()
    assert throttle.allows("a", 0)
    assert not throttle.allows("a", PERIOD_MS - 1)
    assert throttle.allows("a", PERIOD_MS)
    recorded = sum(throttle.allows(number, PERIOD_MS + number) for number in range(10_000))
    assert (recorded, throttle.left_out) == (KINDS - 1, 10_000 - KINDS + 2)


def test_an_entry_about_the_log_has_no_actor():
    note = about_log(entry(3), AuditAction.LOG_MISSED, "entries", {"count": 1})
    assert (note.actors, note.anchor, note.control) == ((), entry(3).anchor, "ISO/IEC 27001:2022 A.8.15")
