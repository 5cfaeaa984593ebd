"""A member whose application hangs holds a bounded backlog, with every engine, and rejoins its group afterwards."""

from __future__ import annotations

from unittest.mock import patch

import pytest

from bftkit.testing.faults.profile import Profile
from bftkit.testing.simulation import seeded_world, settle


@pytest.mark.parametrize("engine", ["raft", "pbft", "hotstuff"])
@pytest.mark.parametrize("snapshot_positions", [8, 2_048], ids=["snapshot", "commits"])
@pytest.mark.quick("snapshot-hotstuff")
def test_the_backlog_is_bounded_and_the_member_rejoins_under_load(engine, snapshot_positions):
    profile = Profile(clients=3, envelopes=340, think_ms=20, duration_ms=30_000, snapshot_positions=snapshot_positions)
    world = seeded_world(1, engine=engine, profile=profile)
    world.start()
    peer, hanging = world.nodes[0], world.nodes[3]

    def run_to(position: int) -> None:
        world.events.run(1_000 * profile.duration_ms, lambda: peer.replica.commits.position >= position)
        assert peer.replica.commits.position >= position

    run_to(20)
    with patch.object(hanging.application, "_work_if_idle"):
        run_to(500)
    assert 0 < hanging.replica.commits.waiting <= 256
    hanging.application._work_if_idle()
    run_to(900)
    assert 900 - hanging.replica.checkpoints.stable.position <= hanging.replica.settings.window, "it may vote again"
    settle(world)
