"""The reference machine returns the state root of any height."""

from __future__ import annotations

from bftkit.app.execution.executor import state_root_of
from bftkit.core.batch import CommittedBatch
from bftkit.testing.checks.reference_machine import ReferenceMachine
from bftkit.testing.checks.tagged_machine import tagged
from bftkit.testing.faults.profile import Profile
from bftkit.testing.sim.workload import Sum
from bftkit.testing.simulation import simulate


def root_of(*commands: bytes) -> bytes:
    counter = Sum()
    for command in commands:
        counter.apply(command)
    return state_root_of(counter, 1)


def test_roots_are_known_at_every_height_up_to_the_present_one_and_beyond():
    beside = ReferenceMachine(Sum())
    for count, height in enumerate((1, 2, 3, 5), start=1):
        assert beside.execute(CommittedBatch(0, height, [tagged(height, b"1")])) == [b"%d" % count]
        assert beside.height == height
    assert [beside.root_at(height) for height in (0, 2, 3, 5)] == [root_of(b"%d" % total) for total in (0, 2, 3, 4)]
    assert beside.root_at(4) == root_of(b"3"), "there was nothing to execute at that height"
    assert beside.root_at(6) == root_of(b"4"), "nor at those that come"


class Careless(Sum):
    """Changes its state in `snapshot`, on all members at the same heights."""

    def __init__(self) -> None:
        super().__init__()
        self.asked = 0

    def snapshot(self) -> bytes:
        self.asked += 1
        return super().snapshot()

    def state_root(self) -> bytes:
        return b"%031d%d" % (self.asked, self.asked % 10)


def test_a_state_that_all_members_have_alike_and_the_log_does_not_give_is_found():
    calm = Profile(snapshot_positions=4, checkpoint_interval=2, clients=2, envelopes=20)
    (violation,) = simulate(Careless, seed=1, faults=calm).violations
    assert "different states at height" in violation
    assert "and the reference machine" in violation
    assert simulate(Sum, seed=1, faults=calm).ok
