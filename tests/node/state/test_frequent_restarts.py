"""A member that restarts often trims its log, wherever its application keeps the state."""

from __future__ import annotations

from typing import Any

import pytest
from msgspec.structs import replace

from bftkit.app.typed.machine import TypedMachine
from bftkit.batteries.counter import Counter
from bftkit.host.storage.memory import MemoryStorage
from bftkit.node.apply_loop import ApplyLoop
from bftkit.node.recovery import open_state, recover_replica
from bftkit.replication.replica.outputs import SaveSnapshot
from bftkit.replication.replica.settings import ReplicaTuning
from tests.node.parts import Hands
from tests.node.test_apply_loop import Lasting
from tests.replication.replica.parts import Host, Journal, Net, execute_up_to, settings_of
from tests.replication.replica.sync.test_catch_up import decide


class Database(Lasting):
    """An application that starts from what its last run has committed."""

    def __init__(self, before: Database | None) -> None:
        super().__init__()
        self.stored: tuple[bytes, ...] = before.stored if before else ()
        if before:
            self.commands, self.notes = list(before.stored), before.notes

    def commit(self, height, notes) -> None:
        super().commit(height, notes)
        self.stored = tuple(self.commands)


APPLICATIONS = {"memory": lambda _: Journal(), "database": Database, "typed": lambda _: TypedMachine(Counter())}


class KeepingHost(Host):
    """A replica with the apply loop and the state keeper of a node. It stands in for the cache of bodies."""

    def __init__(self, settings, kind: str, before: KeepingHost | None = None) -> None:
        self.storage: MemoryStorage = before.storage if before else MemoryStorage()
        self.application: Any = APPLICATIONS[kind](before and before.application)
        super().__init__(settings, records=before.records if before else (), application=self.application)

    def recover(self, base, next_index):
        self.state = open_state(self.executor, self.storage, Hands())
        self.loop = ApplyLoop(self.executor, self, self.state, Hands(), None)
        return recover_replica(self.settings, self.executor, self.state, self.records, next_index, None)

    def get(self, digest):
        return self.bodies[digest].header, self.bodies[digest].blob

    def sync(self) -> None:
        """Do nothing: the log of a host is durable at once."""

    def run(self, job):
        if isinstance(job, SaveSnapshot):
            self.state.hold(job.certificate.position)
        events, jobs = [], [job]
        while jobs:
            result = self.loop.work(jobs)
            events, jobs = events + result.events, result.undone
        return [replace(event, now=self.now) for event in events]


@pytest.mark.full
@pytest.mark.parametrize(("kind", "lag", "run"), [*((kind, 41, 30) for kind in APPLICATIONS), ("database", 0, 12)])
def test_the_log_stays_short(kind, lag, run):
    tuning = ReplicaTuning(snapshot_spread=0, snapshot_bytes=5_000, snapshot_positions=28 if lag else 1_000)
    net = Net(KeepingHost(settings_of(own, tuning=tuning), kind) for own in range(4)).start()
    slow, most = net.hosts[3], 0
    for position in range(400):
        if position % run == 2:
            slow.state.close()
            slow = net.hosts[3] = KeepingHost(slow.settings, kind, slow)
            slow.executing = False
            slow.start()
            net.connect()
            execute_up_to(slow, position - lag)
        for host in net.hosts.values():
            decide(host, 1)
        net.run()
        if position % 5 == 4:
            net.tick()
        execute_up_to(slow, position + 1 - lag)
        most = max(most, slow.replica.commits.executed - slow.replica.commits.base)
    for host in net.hosts.values():
        host.state.close()
    assert slow.replica.commits.executed == 400 - lag
    assert most <= 150


def test_a_database_past_an_overdue_snapshot_saves_the_next_checkpoint():
    """The snapshot at 32 is lost in a crash. The database is then at 37, past the stable checkpoint at 36."""
    tuning = ReplicaTuning(snapshot_spread=0, snapshot_positions=32)
    net = Net(KeepingHost(settings_of(own, tuning=tuning), "database") for own in range(4)).start()

    def advance(positions: int) -> list[int]:
        for _ in range(positions):
            for host in net.hosts.values():
                decide(host, 1)
            net.run()
        snapshots = [host.replica.serving.snapshot for host in net.hosts.values()]
        return [snapshot[0].position if snapshot else 0 for snapshot in snapshots]

    assert advance(37) == [32] * 4
    crashed = net.hosts[3]
    crashed.state.close()
    crashed.storage = MemoryStorage()  # holds only the snapshots
    net.hosts[3] = KeepingHost(crashed.settings, "database", crashed)
    net.hosts[3].start()
    net.connect()
    before, after = advance(2), advance(1)
    for host in net.hosts.values():
        host.state.close()
    assert before == [32, 32, 32, 0]
    assert after == [32, 32, 32, 40]
