"""A PBFT member that a NEW-VIEW has left more than a window behind, in a group that has become idle."""

from __future__ import annotations

from unittest.mock import patch

import pytest

from bftkit.core.inputs import Received
from bftkit.testing.faults.profile import Profile
from bftkit.testing.simulation import seeded_world
from bftkit_pbft.messages import FetchViewChange, ViewChangeCopy
from tests.plugins.test_hanging_application import replace_leader


def run_for(world, ms: int) -> None:
    world.events.after(1_000 * ms, lambda: None)
    world.events.run(world.events.now_us + 1_000 * ms, lambda: False)


@pytest.fixture
def world():
    """Member 1 hangs, and has begun view 1 as its primary. The others are in a later view."""
    profile = Profile(clients=3, envelopes=30, think_ms=20, duration_ms=60_000, snapshot_positions=2_048)
    world = seeded_world(1, engine="pbft", profile=profile)
    world.start()
    first, hanging, *others = world.nodes
    assert world.events.run(10_000_000, lambda: first.replica.commits.position >= 20)
    with patch.object(hanging.application, "_work_if_idle"):
        assert world.events.run(20_000_000, lambda: all(client.done for client in world.clients))
        for _ in range(2):
            replace_leader("pbft", [first, *others])
            run_for(world, 2_000)
    assert hanging.replica.engine.state.is_left_behind
    assert first.replica.engine.view > hanging.replica.engine.view == 1
    return world


def test_it_draws_no_replies_that_it_would_ignore(world):
    engine = world.nodes[0].replica.engine
    with patch.object(world.nodes[1].application, "_work_if_idle"), patch.object(engine, "step", wraps=engine.step):
        run_for(world, 3_000)
        assert not [call for call in engine.step.call_args_list if isinstance(call.args[0], Received)]


def test_it_serves_the_view_changes_that_its_new_view_names(world):
    engine = world.nodes[1].replica.engine
    name = engine.state.new_view.votes[0]
    reply, *_ = engine.step(
        Received(engine.state.now, 2, FetchViewChange(view=1, signer=name.signer, digest=name.digest))
    )
    assert isinstance(reply.message, ViewChangeCopy)


def test_its_status_blames_no_peer(world):
    status = world.nodes[1].replica.status()
    assert "by execution or state transfer" in status.waiting_for
    assert status.waiting_on == (1,)


def test_it_enters_the_newest_view_once_it_has_caught_up(world):
    world.nodes[1].application._work_if_idle()
    run_for(world, 3_000)
    assert len({node.replica.engine.view for node in world.nodes}) == 1
