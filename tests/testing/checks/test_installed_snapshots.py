"""An application may be ahead of its replica only by a snapshot whose report is on its way."""

import pytest

from bftkit.testing.checks.safety import Violation
from bftkit.testing.faults.profile import profile_of
from bftkit.testing.sim.world import World
from bftkit.testing.simulation import finish, run_schedule


@pytest.mark.parametrize("then", ["executes on", "is reported"])
def test_only_the_height_of_an_unreported_snapshot_is_excused(monkeypatch, then):
    world = World(1, "calm")
    assert finish(world).ok
    node = world.nodes[0]
    checkers, height = node.context.checkers, node.replica.commits.height + 8
    monkeypatch.setattr(type(node.executor), "height", property(lambda executor: height), raising=False)
    node.application.unreported_snapshot = height
    checkers.stepped(node)
    if then == "executes on":
        height += 1
    else:
        node.application.unreported_snapshot = None
    with pytest.raises(Violation, match="n0 has executed undecided batches"):
        checkers.stepped(node)


@pytest.mark.slow
def test_a_message_may_overtake_the_report_of_a_snapshot():
    profile = profile_of("all", 604_806, allow_adversary=False)
    assert run_schedule(604_806, engine="hotstuff", profile=profile).violations == ()
