"""A slow or full disk: which inputs are dropped, and that the replica recovers."""

from __future__ import annotations

import anyio
import pytest

from bftkit.core.inputs import Received
from bftkit.core.outputs import Persist, Send, SetTimer
from bftkit.errors import StorageFull
from bftkit.node import load_shedding as backlog
from bftkit.node import log_sync
from bftkit.replica.inputs import Submission, Submitted
from bftkit.replica.outputs import Refuse
from tests.node.test_replica_loop import Moody, Rig, wait_for
from tests.replica.parts import Note, body_of


@pytest.mark.anyio
async def test_a_member_with_a_full_disk_drops_messages_and_recovers(monkeypatch):
    monkeypatch.setattr(log_sync, "FULL_DISK_RETRY_S", 0.001)
    monkeypatch.setattr(backlog, "HELD_BACK", 20)
    storage = Moody()
    rig = Rig(storage)
    async with anyio.create_task_group() as tasks:
        rig.start(tasks)
        storage.mood = StorageFull("no space")
        rig.let(Persist(b"a vote"), Send(1, Note("a vote")))
        rig.engine.react = lambda event: [Send(1, Note("about it"))] if isinstance(event, Received) else []
        for number in range(100):
            rig.shard.handle(Received(0, 1, Note(f"decided {number}")))
        assert 20 <= rig.shard.gate_depth <= 25
        rig.let(SetTimer("late", 0))
        await anyio.sleep(0.02)
        assert "late" not in rig.timers()
        storage.mood = None
        await wait_for(lambda: "late" in rig.timers())
        assert rig.shard.gate_depth == 0
        rig.shard.handle(Received(0, 1, Note("heard again")))
        assert any(event.message == Note("heard again") for event in rig.engine.told(Received))
        tasks.cancel_scope.cancel()


@pytest.mark.anyio
async def test_the_log_buffer_keeps_room_for_votes(monkeypatch):
    monkeypatch.setattr(log_sync, "FULL_DISK_RETRY_S", 0.001)
    monkeypatch.setattr(backlog, "HIGH_BYTES", 500)
    monkeypatch.setattr(backlog, "FULL_BYTES", 1_000)
    storage = Moody()
    rig = Rig(storage)
    async with anyio.create_task_group() as tasks:
        rig.start(tasks)
        storage.mood = StorageFull("no space")
        rig.engine.react = lambda event: [Persist(bytes(100))] if isinstance(event, Received) else []
        for number in range(100):
            rig.shard.handle(Received(0, 1, Note(f"decided {number}")))
        assert 1_000 < rig.log.buffered_bytes < 1_300
        tasks.cancel_scope.cancel()


@pytest.mark.anyio
async def test_a_full_disk_drops_bodies_but_not_votes(monkeypatch):
    monkeypatch.setattr(log_sync, "FULL_DISK_RETRY_S", 0.001)
    monkeypatch.setattr(backlog, "HIGH_BYTES", 100)
    storage = Moody()
    rig = Rig(storage)
    async with anyio.create_task_group() as tasks:
        rig.start(tasks)
        storage.mood = StorageFull("no space")
        bodies = [body_of(f"{number:040}") for number in range(20)]
        for body in bodies:
            rig.shard.handle(Received(0, 1, body))
        buffered = rig.log.buffered_bytes
        assert 100 < buffered < 400
        assert 0 < rig.shard.counters.deferred < 20
        rig.shard.handle(Submitted(0, (Submission(7, b"key", b"data", 1),)))
        assert [output.token for output in rig.outputs if isinstance(output, Refuse)] == [7]
        rig.shard.handle(Received(0, 1, Note("a vote")))
        assert any(event.message == Note("a vote") for event in rig.engine.told(Received))
        storage.mood = None
        await wait_for(lambda: rig.log.buffered_bytes == 0)
        deferred, index = rig.shard.counters.deferred, rig.log.next_index
        rig.shard.handle(Received(0, 1, bodies[-1]))
        assert rig.shard.counters.deferred == deferred
        assert rig.log.next_index > index
        tasks.cancel_scope.cancel()
