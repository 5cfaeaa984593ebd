"""How the recent work of members is compared, with large pieces and after a stall of the group."""

import pytest

from bftkit.member.limits.allowance import HALVED_MS, OWED_US, Allowance
from tests.member.limits.parts import Limited
from tests.member.limits.test_batch_limiter import BASE, left


@pytest.mark.parametrize("stall_ms", [500, 1_000, 1_500])
def test_after_a_stall_under_an_even_load_of_small_batches_none_waits(stall_ms):
    node = Limited()
    for _ in range(500):
        node.clock.now += 20
        node.batches.on_own_batch(node.batch(0, 3_000))
        assert all(node.receive(member, node.batch(member, 3_000)) for member in (1, 2, 3))
    node.clock.now += stall_ms
    assert left(node, "n1") + stall_ms * BASE < 0, "it is in debt"
    assert node.batches._may_make_batches()
    assert all(node.receive(member, node.batch(member, 3_000)) for member in (1, 2, 3))


def test_a_small_piece_does_not_hide_a_large_one_that_arrives_with_it():
    allowance = Allowance(0)
    allowance.spend(OWED_US)
    allowance.grow(0)
    allowance.spend(1)
    assert allowance.midpoint_us(HALVED_MS) == pytest.approx(1.5 * allowance.recent_us(HALVED_MS))


def test_a_large_piece_fades_like_all_work():
    allowance = Allowance(0)
    allowance.spend(OWED_US)
    for now_ms in range(10, 10 * HALVED_MS + 1, 10):
        allowance.grow(now_ms)
        allowance.spend(1_000)
    later = 11 * HALVED_MS
    assert allowance.midpoint_us(later) == pytest.approx(allowance.recent_us(later), rel=0.01)


def test_all_charges_between_two_checks_are_one_piece():
    allowance = Allowance(0)
    for _ in range(64):  # the batches that answer one request
        allowance.spend(1_000)
    assert allowance.midpoint_us(HALVED_MS) == pytest.approx(1.5 * allowance.recent_us(HALVED_MS))
