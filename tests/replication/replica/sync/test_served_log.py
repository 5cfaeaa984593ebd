"""Members keep a log for lagging peers, and its size is bounded in bytes."""

import pytest
from msgspec.structs import replace

from bftkit.core.ids import canonical
from bftkit.core.outputs import Persist
from bftkit.replication.replica.records import RecordKind
from bftkit.testing import Profile, World
from tests.replication.observer.parts import expect_every_block, run, started
from tests.replication.replica.parts import Host, Mark, trims
from tests.replication.replica.sync.test_log_budget import MIB, entry_of, measure, member
from tests.replication.replica.test_recovery import execute_some, fresh, make_stable


def kept_positions(replica, size: int) -> int:
    for position in range(1, 8_001):
        replica.commits.add(entry_of(position, size), position)
    return 8_000 - replica.log_budget.kept_from(8_000)


def test_thousands_of_small_positions_are_kept_beside_a_large_state():
    assert 5_500 < kept_positions(member(state=100 * MIB), 200) < 7_000


@pytest.mark.parametrize(("state", "limit", "most"), [(100, 512, 16), (100, 32, 4), (3, 512, 3)])
def test_the_served_log_is_limited_by_the_log_limit_and_the_size_of_the_state(state, limit, most):
    kept = kept_positions(member(state=state * MIB, max_log_bytes=limit * MIB), 8_000)
    assert 0.7 * most * MIB < kept * 8_000 <= most * MIB


def test_only_one_window_is_kept_while_the_log_exceeds_its_limit():
    replica = member(state=100 * MIB, max_log_bytes=512 * MIB)
    measure(replica, 99_000 * MIB, log=513 * MIB)
    assert kept_positions(replica, 200) == replica.settings.window


def take_snapshot(host: Host) -> None:
    execute_some(host, 4)
    host.do(Persist(Mark(host.replica.commits.position), replaces_earlier=True))
    make_stable(host, host.replica.commits.position)


def test_restarts_neither_shorten_the_served_log_nor_let_it_grow():
    host, lengths = fresh(snapshot_positions=4, served_log_bytes=90_000), []
    for _ in range(24):
        take_snapshot(host)
        before = host.replica.commits
        kept = [record for record in host.records if record.index >= max(trims(host), default=1)]
        lengths.append(len(kept))
        host = Host(host.settings, records=kept, snapshot=host.saved)
        host.start()
        commits = host.replica.commits
        assert (list(commits), commits.hashes) == (list(before), before.hashes)
        assert all(host.replica.bodies.holds(ref) for _, ref in commits.batches())
    assert commits.position - commits.base > host.settings.window
    assert max(lengths[16:]) <= max(lengths[:16])


def test_commits_that_do_not_lead_to_the_snapshot_are_not_served_after_a_restart():
    host = fresh(snapshot_positions=4, served_log_bytes=90_000)
    take_snapshot(host)
    first = next(record for record in host.records if record.kind == RecordKind.COMMIT)
    records = [replace(each, payload=canonical(entry_of(1, 9))) if each is first else each for each in host.records]
    assert not list(Host(host.settings, records=records, snapshot=host.saved).replica.commits)


@pytest.mark.full
@pytest.mark.parametrize("served", [0, MIB])
def test_an_absent_member_fetches_the_state_only_beyond_the_served_log(served):
    profile = Profile(clients=1, envelopes=60, think_ms=1, checkpoint_interval=4, snapshot_positions=8)
    world = World(2, replace(profile, served_log_bytes=served), engine="raft", replicas=3)
    world.start()
    assert world.events.run(5_000_000, lambda: all(node.executor.height for node in world.nodes))
    *others, absent = world.nodes
    world.members.switch_off(absent)
    assert world.events.run(20_000_000, lambda: world.clients[0].done)
    world.members.switch_on(absent)
    assert world.events.run(40_000_000, lambda: absent.executor.height >= others[0].executor.height)
    assert bool(world.counters["state transfers"]) == (not served)


@pytest.mark.full
def test_late_observers_receive_every_block_from_the_served_log():
    overlay = started("raft", think_ms=20, snapshot_positions=8, checkpoint_interval=4, served_log_bytes=MIB)
    run(overlay, 1_500)
    for source in ("n00", "o00"):
        observer = overlay.add(source, discovers=False)
        run(overlay, 1_000)
        expect_every_block(overlay, [observer])
        assert len(observer.machine.chain.snapshots) == 2
