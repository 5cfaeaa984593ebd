"""When a member counts as alone, and when the others count as busy."""

from __future__ import annotations

import msgspec
import pytest

from bftkit.core.epoch import Genesis
from bftkit.core.membership import Member
from bftkit.member.limits.contention import ALONE_BATCHES, AVERAGED_MS, BUSY_BYTES, SHORTEST_SAMPLE_MS
from bftkit.replica.settings import ReplicaSettings
from tests.member.limits.parts import Limited


def beside(*lengths: int) -> Limited:
    node = Limited()
    node.lengths = list(lengths)
    node.settle()
    return node


def sometimes(length: int, ms: int) -> Limited:
    """Return a node at which a batch of n1 has waited so long in each 200 ms."""
    node = Limited()
    for now in range(0, 6 * AVERAGED_MS, 5):
        node.lengths = [0, length * (100 <= now % 200 < 100 + ms), 0, 1]
        node.clock.now += 5
        node.contention.is_alone("n3")
    return node


def test_a_member_is_alone_while_only_its_own_batches_wait():
    assert beside(0, 0, 0, 9 * BUSY_BYTES).contention.is_alone("n3")
    assert not beside(0, 1, 0, 1).contention.is_alone("n3")


def test_the_others_are_busy_while_many_of_their_bytes_wait():
    assert not beside(0, BUSY_BYTES - 1, 0, 9 * BUSY_BYTES).contention.others_are_busy("n3")
    assert beside(1, BUSY_BYTES - 1, 0, 0).contention.others_are_busy("n3")


def test_batches_of_others_count_only_if_they_wait_often():
    rare, frequent = sometimes(BUSY_BYTES, 10).contention, sometimes(BUSY_BYTES, 40).contention
    assert (rare.is_alone("n3"), rare.others_are_busy("n3")) == (True, False)
    assert (frequent.is_alone("n3"), frequent.others_are_busy("n3")) == (False, True)


def test_a_flood_gains_nothing_from_a_moment_without_batches_of_others():
    node = Limited()
    node.lengths = [0, 0, 0, 1]
    node.clock.now += AVERAGED_MS // 2
    assert (node.contention.is_alone("n3"), node.contention.others_are_busy("n3")) == (False, True)


def test_one_batch_after_a_long_silence_does_not_stand_for_all_that_time():
    node = Limited()
    node.clock.now += 60_000
    assert node.contention.is_alone("n3")


@pytest.mark.parametrize(("unowned", "execution_lags"), [(ALONE_BATCHES, False), (0, True)])
def test_no_member_is_alone_while_batches_pile_up(unowned, execution_lags):
    node = beside(0, 0, 0, 1)
    node.unowned, node.execution_lags = unowned, execution_lags
    node.clock.now += SHORTEST_SAMPLE_MS
    assert not node.contention.is_alone("n3")


def test_a_learner_is_not_alone_beside_busy_members():
    node = Limited()
    old = node.settings
    config = msgspec.structs.replace(old.genesis.config, learners=(Member("n4", bytes(range(32))),))
    node.settings = ReplicaSettings(0, old.spec, Genesis(config, old.genesis.start), old.context.options)
    node.settle()
    assert not node.contention.is_alone("n4")
