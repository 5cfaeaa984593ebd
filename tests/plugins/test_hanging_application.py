"""A member whose application hangs holds a bounded backlog, with every engine, and rejoins its group afterwards."""

from __future__ import annotations

from unittest.mock import patch

import pytest

from bftkit.core.inputs import SuspectLeader, TransferLeadership
from bftkit.testing.faults.profile import Profile
from bftkit.testing.simulation import seeded_world, settle


def replace_leader(nodes) -> None:
    if (leader := nodes[0].replica.status().leader) is not None:
        for node in nodes:
            now, successor = node.clock.now_ms(), (leader + 1) % len(nodes)
            suspects = node.replica.settings.spec.suspects_leaders
            node.turn(SuspectLeader(now, leader) if suspects else TransferLeadership(now, successor))


@pytest.mark.parametrize("engine", ["raft", "pbft", "hotstuff"])
@pytest.mark.parametrize("leaders", ["steady", "changing"])
# No light load with frequent snapshots: a full backlog, once executed, briefly exceeds the simulator's bound for those.
@pytest.mark.parametrize(
    ("snapshot_positions", "think_ms"), [(8, 20), (2_048, 20), (2_048, 200)], ids=["snapshot", "commits", "light"]
)
@pytest.mark.quick("snapshot-steady-hotstuff", "snapshot-changing-pbft")
def test_the_backlog_is_bounded_and_the_member_rejoins_under_load(engine, snapshot_positions, leaders, think_ms):
    profile = Profile(
        clients=3, envelopes=380, think_ms=think_ms, duration_ms=120_000, snapshot_positions=snapshot_positions
    )
    world = seeded_world(1, engine=engine, profile=profile)
    world.start()
    peer, hanging = world.nodes[0], world.nodes[3]

    def run_to(position: int) -> None:
        world.events.run(1_000 * profile.duration_ms, lambda: peer.replica.commits.position >= position)
        assert peer.replica.commits.position >= position

    run_to(20)
    records = {}
    with patch.object(hanging.application, "_work_if_idle"):
        for position in range(30, 501, 10):
            if leaders == "changing":
                replace_leader(world.nodes[:3])
            run_to(position)
            records[position] = hanging.replica.context.next_index
    routine_views = peer.replica.commits.position if peer.replica.settings.spec.view_for_each_position else 0
    assert (peer.replica.engine.view - routine_views > 20) == (leaders == "changing")
    assert 0 < hanging.replica.commits.waiting <= 256
    # Raft records its term and its vote in each of the last ten elections.
    votes = 20 if (engine, leaders) == ("raft", "changing") else 0
    # Under the light load, it may still have room for bodies: 24 of each peer.
    bodies = 3 * 24 if think_ms == 200 else 0
    assert records[500] - records[400] <= votes + bodies
    hanging.application._work_if_idle()
    run_to(900)
    # Under the heavy load, the group passes a whole window between two statuses, so the member may keep trailing.
    may_trail = (leaders, snapshot_positions, think_ms) == ("changing", 2_048, 20)
    most_lag = 256 if may_trail else hanging.replica.settings.window
    assert 900 - hanging.replica.checkpoints.stable.position <= most_lag
    world.members.switch_off(world.nodes[1])
    run_to(950)  # a quorum needs its votes now
    world.members.switch_on(world.nodes[1])
    settle(world)
