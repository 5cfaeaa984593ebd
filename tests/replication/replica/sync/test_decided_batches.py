"""No batch is ordered twice, although a replica took over a state and has not seen which batches led to it."""

import pytest

from bftkit.core.batch import BatchBody
from bftkit.testing import Profile, World

PROFILE = Profile(clients=3, envelopes=60, think_ms=5, checkpoint_interval=4, snapshot_positions=8)


@pytest.mark.full
@pytest.mark.parametrize("engine", ["pbft", "raft", "hotstuff"])
@pytest.mark.quick("raft")
def test_no_decided_batch_is_ordered_again_after_a_state_transfer_and_a_restart(engine):
    world = World(2, PROFILE, engine=engine, replicas=4)
    ordered: list[bytes] = []
    executing = world.checkers.executing

    def note(member, execute):
        if member == 0:
            ordered.extend(ref.digest for ref in execute.refs)
        executing(member, execute)

    world.checkers.executing = note
    world.start()
    world.events.run(60_000)
    lagging, others = world.nodes[3], world.nodes[:3]
    deliver, missed = lagging.deliver, lagging.replica.commits.position
    # It gets the bodies of all batches, and no decision.
    lagging.deliver = lambda sender, message: deliver(sender, message) if isinstance(message, BatchBody) else None
    assert world.events.run(5_000_000, lambda: all(node.replica.commits.base > missed for node in others))
    lagging.deliver = deliver
    assert len(lagging.replica.tracks.undecided) > 5
    assert world.events.run(10_000_000, lambda: world.counters["state transfers"] > 0)
    world.members.switch_off(lagging)
    world.members.switch_on(lagging)
    assert world.events.run(20_000_000, lambda: all(client.done for client in world.clients))
    world.events.run(world.events.now_us + 1_000_000)
    assert len(ordered) == len(set(ordered))
    assert not lagging.replica.tracks.undecided
