"""A Byzantine member with an authority's key evicts only that authority's sessions."""

from msgspec.structs import replace

from bftkit.app.execution.budget import bytes_for_sessions
from bftkit.testing.byzantine.session_flood import SESSION_FLOOD
from bftkit.testing.faults.profile import Profile
from bftkit.testing.sim.authorities import HOSTILE
from bftkit.testing.sim.workload import LIMITS, Workload
from bftkit.testing.sim.world import World
from bftkit.testing.simulation import finish


def test_a_flood_of_sessions_evicts_no_honest_client():
    workload = Workload(limits=replace(LIMITS, authority_bytes=bytes_for_sessions(4)))
    profile = Profile(duration_ms=600, clients=3, envelopes=6, think_ms=200)
    world = World(1, profile, workload=workload, byzantine={3: (SESSION_FLOOD,)})
    result = finish(world)
    assert result.ok, result
    assert {each.authority for each in world.nodes[0].executor.sessions._tombstones.values()} == {HOSTILE}
