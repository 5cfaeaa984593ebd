"""A member whose application hangs holds a bounded backlog, with every engine, and rejoins its group afterwards."""

from __future__ import annotations

from unittest.mock import patch

import pytest

from bftkit.core.inputs import SuspectLeader, TransferLeadership
from bftkit.testing.faults.profile import Profile
from bftkit.testing.simulation import seeded_world, settle


def replace_leader(engine, nodes) -> None:
    if (leader := nodes[0].replica.status().leader) is not None:
        for node in nodes:
            now, successor = node.clock.now_ms(), (leader + 1) % len(nodes)
            node.turn(TransferLeadership(now, successor) if engine == "raft" else SuspectLeader(now, leader))


@pytest.mark.parametrize("engine", ["raft", "pbft", "hotstuff"])
@pytest.mark.parametrize("snapshot_positions", [8, 2_048], ids=["snapshot", "commits"])
@pytest.mark.parametrize("leaders", ["steady", "changing"])
@pytest.mark.quick("steady-snapshot-hotstuff", "changing-snapshot-pbft")
def test_the_backlog_is_bounded_and_the_member_rejoins_under_load(engine, snapshot_positions, leaders):
    profile = Profile(clients=3, envelopes=380, think_ms=20, duration_ms=60_000, snapshot_positions=snapshot_positions)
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
                replace_leader(engine, world.nodes[:3])
            run_to(position)
            records[position] = hanging.replica.context.next_index
    assert leaders == "steady" or peer.replica.engine.view > 40
    assert 0 < hanging.replica.commits.waiting <= 256
    # Raft records its term and its vote in each of the last ten elections.
    assert records[500] - records[400] <= (20 if (engine, leaders) == ("raft", "changing") else 0)
    hanging.application._work_if_idle()
    run_to(900)
    assert 900 - hanging.replica.checkpoints.stable.position <= hanging.replica.settings.window
    world.members.switch_off(world.nodes[1])
    run_to(950)  # a quorum needs its votes now
    world.members.switch_on(world.nodes[1])
    settle(world)
