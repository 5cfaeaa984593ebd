"""A member whose application hangs or lags holds a bounded backlog and log, with every engine, and rejoins."""

from __future__ import annotations

from unittest.mock import patch

import pytest

from bftkit.core.inputs import SuspectLeader, TransferLeadership
from bftkit.replication.replica.outputs import Execute, InstallSnapshot
from bftkit.replication.replica.rollback.detector import RECORDS_PER_POSITION
from bftkit.testing.faults.profile import Profile
from bftkit.testing.sim.world import World
from bftkit.testing.simulation import settle

DURATION_MS = 120_000


def run_to(world, position: int) -> None:
    commits = world.nodes[0].replica.commits
    world.events.run(1_000 * DURATION_MS, lambda: commits.position >= position)
    assert commits.position >= position


def replace_leader(nodes) -> None:
    if (leader := nodes[0].replica.status().leader) is not None:
        for node in nodes:
            now, successor = node.clock.now_ms(), (leader + 1) % len(nodes)
            suspects = node.replica.settings.suspects_leaders
            node.turn(SuspectLeader(now, leader) if suspects else TransferLeadership(now, successor))


@pytest.mark.full
@pytest.mark.parametrize("engine", ["raft", "pbft", "hotstuff"])
@pytest.mark.parametrize("leaders", ["steady", "changing"])
# No light load with frequent snapshots: a full backlog, once executed, briefly exceeds the simulator's bound for those.
@pytest.mark.parametrize(
    ("snapshot_positions", "think_ms"), [(8, 20), (2_048, 20), (2_048, 200)], ids=["snapshot", "commits", "light"]
)
@pytest.mark.quick("snapshot-changing-pbft")
def test_the_backlog_is_bounded_and_the_member_rejoins_under_load(engine, snapshot_positions, leaders, think_ms):
    profile = Profile(
        clients=3, envelopes=380, think_ms=think_ms, duration_ms=DURATION_MS, snapshot_positions=snapshot_positions
    )
    world = World(1, profile, engine=engine)
    world.start()
    peer, hanging = world.nodes[0], world.nodes[3]

    run_to(world, 20)
    records, bodies, context = {}, {}, hanging.replica.context
    with (
        patch.object(hanging.application, "_work_if_idle"),
        patch.object(type(context), "append_body", autospec=True, side_effect=type(context).append_body) as append_body,
    ):
        for position in range(30, 501, 10):
            if leaders == "changing":
                replace_leader(world.nodes[:3])
            run_to(world, position)
            bodies[position] = sum(call.args[0] is context for call in append_body.call_args_list)
            records[position] = context.next_index - bodies[position]
    assert leaders == "steady" or peer.replica.engine.view > 40
    routine_views = peer.replica.commits.position if peer.replica.settings.spec.view_for_each_position else 0
    assert (peer.replica.engine.view - routine_views > 20) == (leaders == "changing")
    assert 0 < hanging.replica.commits.waiting <= 256
    # Raft records its term and its vote in each of the last ten elections.
    votes = 20 if (engine, leaders) == ("raft", "changing") else 0
    # The member's position no longer advances, which bounds the records of its peers' progress marks.
    assert records[500] - records[400] <= votes + RECORDS_PER_POSITION
    # It may still have room for bodies: 24 of each peer.
    assert bodies[500] - bodies[400] <= 3 * 24
    hanging.application._work_if_idle()
    run_to(world, 900)
    # Under the heavy load, the group passes a whole window between two statuses, so the member may keep trailing.
    may_trail = (snapshot_positions, think_ms) == (2_048, 20)
    most_lag = 256 if may_trail else hanging.replica.settings.window
    assert 900 - hanging.replica.checkpoints.stable.position <= most_lag
    world.members.switch_off(world.nodes[1])
    run_to(world, 950)  # a quorum needs its votes now
    world.members.switch_on(world.nodes[1])
    settle(world)


@pytest.mark.full
@pytest.mark.parametrize("engine", ["raft", "pbft", "hotstuff"])
@pytest.mark.parametrize("leaders", ["steady", "changing"])
@pytest.mark.quick("changing-pbft")
def test_a_member_that_always_lags_trims_its_log(engine, leaders):
    profile = Profile(clients=3, envelopes=200, think_ms=200, duration_ms=DURATION_MS, snapshot_positions=24)
    world = World(1, profile, engine=engine)
    world.start()
    peer, slow = world.nodes[0], world.nodes[3]
    jobs, work = slow.application._jobs, slow.application._work_if_idle

    def work_40_positions_behind() -> None:
        held = []
        if not any(isinstance(job, InstallSnapshot) for job in jobs):
            newest = peer.replica.commits.position - 40
            held = [job for job in jobs if isinstance(job, Execute) and job.position > newest]
        for job in held:
            jobs.remove(job)
        work()
        jobs.extend(held)

    files = []
    with patch.object(slow.application, "_work_if_idle", work_40_positions_behind):
        for position in range(1, 451):
            if leaders == "changing" and position % 10 == 0:
                replace_leader(world.nodes[:3])
            run_to(world, position)
            work_40_positions_behind()
            files.append(len(slow.disk._tree.files))
    assert max(files[350:]) <= max(files[:200]) + 3
    world.members.switch_off(slow)
    world.members.switch_on(slow)
    world.members.switch_off(world.nodes[1])
    run_to(world, 480)  # a quorum needs its votes, after a restart from the trimmed log
    world.members.switch_on(world.nodes[1])
    settle(world)
