"""Admission of batches: a member gets its share, however it spreads them, and correct ones do not pay for it."""

from __future__ import annotations

from collections.abc import Callable

import pytest

from bftkit.core.batch import BatchBody
from bftkit.member.limits.allowance import OWED_US, SAVED_US, SHARE_US_PER_MS
from bftkit.member.limits.batch_allowances import (
    BURST_US,
    BUSY_PART,
    LENGTH_DISCOUNT,
    OFFERED_PART,
    Payer,
    PayerRole,
)
from bftkit.member.limits.batch_limiter import MOST_WAITING, REMEMBERED, Arrival
from bftkit.replica.messages import FetchBodies, OfferBodies
from tests.member.limits.parts import Limited
from tests.member.parts import settings_with

BASE = SHARE_US_PER_MS * BUSY_PART
"""Microseconds that an origin gets for each millisecond beside busy members."""
TICK_MS = 10


def left(node: Limited, name: str, role: PayerRole = PayerRole.ORIGIN) -> float:
    return node.batches._allowances._of(Payer(name, role)).left_us


def in_debt(node: Limited, origin: int = 3) -> BatchBody:
    """Use up the allowance of an origin; return a batch of it that waits."""
    assert node.receive(origin, node.batch(origin, OWED_US))
    waiting = node.batch(origin)
    assert not node.receive(origin, waiting)
    return waiting


def fetch(node: Limited, body: BatchBody, *members: int) -> None:
    for member in members:
        node.batches.on_fetch(f"n{member}", FetchBodies((body.ref.digest,)))


def offer(node: Limited, body: BatchBody, to: int) -> None:
    node.batches.before_send(f"n{to}", OfferBodies((body.ref,), 0))


def request(node: Limited, body: BatchBody, source: int) -> FetchBodies | None:
    """Return what is sent of the replica's request for a batch."""
    return node.batches.before_send(f"n{source}", FetchBodies((body.ref.digest,)))


def rate_of_n3(
    node: Limited,
    others: int = 0,
    piece_us: int = 5_000,
    waiting: int = 6,
    then: Callable[[BatchBody], None] = lambda body: None,
) -> float:
    """Return the microseconds in each millisecond that n3 gets if so many of its batches always wait.

    n1 and n2 cause `others` each, and never wait. `then` is called with each batch of n3 that passes.
    """
    taken, ticks = 0, 3_000
    for tick in range(-500, ticks):
        node.clock.now += TICK_MS
        for member in (1, 2) * bool(others):
            assert node.receive(member, node.batch(member, others * TICK_MS))
        passed = node.release()
        while len(node.batches._waiting["n3"]) < waiting:
            body = node.batch(3, piece_us)
            passed += [body] * node.receive(3, body)
        for body in passed:
            then(body)
        taken += len(passed) * piece_us * (tick >= 0)
    return taken / (ticks * TICK_MS)


# --- What an origin gets ----------------------------------------------------------------------------------------------


def test_batches_beyond_the_allowance_wait_and_pass_in_order():
    node = Limited()
    first, second = in_debt(node), node.batch(3)
    assert not node.receive(3, second)
    assert (node.release(), node.batches.delayed) == ([], 2)
    assert node.receive(2, node.batch(2)), "the others do not wait"
    node.settle(round(OWED_US / BASE))
    assert node.release() == [first, second]


def test_beside_busy_members_an_origin_gets_half_of_the_share():
    assert rate_of_n3(Limited()) == pytest.approx(BASE, rel=0.02)


def test_on_a_slow_machine_it_gets_less():
    node = Limited()
    node.verifier.average_us *= 2
    assert rate_of_n3(node) == pytest.approx(BASE / 2, rel=0.02)


def test_beside_a_light_load_it_gets_the_whole_share_and_long_batches_cost_less():
    node = Limited()
    node.lengths = [1, 0, 0, 0]
    node.settle()
    assert 0.9 < rate_of_n3(node, piece_us=20_000) / (LENGTH_DISCOUNT * SHARE_US_PER_MS) < 1


def test_an_origin_that_is_alone_never_waits():
    node = Limited()
    node.lengths = [0, 0, 0, 1]
    node.settle()
    assert all(node.receive(3, node.batch(3, OWED_US)) for _ in range(20))


def test_beside_busy_members_an_origin_gets_about_as_much_as_they_use():
    assert 0.95 < rate_of_n3(Limited(), others=200) / 200 <= 1.1


def test_batches_that_stop_the_node_for_long_get_less():
    assert rate_of_n3(Limited(), others=100, piece_us=80_000) < 70


def test_an_origin_is_also_compared_with_this_node():
    node = Limited()
    for _ in range(1_000):
        node.clock.now += TICK_MS
        node.batches.on_own_batch(node.batch(0, 3_000))
        assert node.receive(3, node.batch(3, 3_000))


def test_an_origin_that_fills_its_queue_is_not_read_and_gets_less():
    node = Limited()
    assert rate_of_n3(node, others=200, waiting=MOST_WAITING) < BASE / 2
    assert (node.batches.has_room("n3"), node.batches.has_room("n2")) == (False, True)


def test_no_batch_waits_in_a_crash_tolerant_group():
    node = Limited(engine="raft")
    assert all(node.receive(2, node.batch(2, OWED_US)) for _ in range(20))
    assert node.batches.would_admit("n2")


def test_waiting_batches_pass_when_a_crash_tolerant_epoch_begins():
    node = Limited()
    body = in_debt(node)
    node.settings = settings_with("raft")
    assert node.release() == [body]


def test_a_disconnect_drops_the_waiting_batches_but_for_requested_ones():
    node = Limited()
    needed, other = in_debt(node), node.batch(3)
    node.receive(3, other)
    node.bodies.want((needed.ref,), (1,))
    node.batches.on_disconnected("n3")
    node.clock.now += 60_000
    assert node.release() == [needed]


# --- Batches that others have to fetch --------------------------------------------------------------------------------


def test_an_origin_pays_for_the_members_that_it_has_left_out():
    """Each of three members would take its full share otherwise."""
    node = Limited()
    assert rate_of_n3(node, others=100, then=lambda body: fetch(node, body, 1, 2)) <= 100 / 3


@pytest.mark.parametrize("piece_us", [5_000, OWED_US])
def test_a_backup_can_afford_to_offer_what_it_takes_from_a_member_that_leaves_the_leader_out(piece_us):
    backup, leader = Limited(), Limited()

    def relay(body: BatchBody) -> None:
        leader.settle(backup.clock.now - leader.clock.now)
        offer(backup, body, 1)
        fetch(backup, body, 1)
        leader.bodies.want_offered((body.ref,), 1)
        assert leader.receive(1, body)

    assert rate_of_n3(backup, others=25, piece_us=piece_us, then=relay) <= 1.1 * OFFERED_PART * BASE


@pytest.mark.parametrize("members", [(1,), (1, 1), (1, 3)], ids=["one", "one twice", "one and the origin"])
def test_requests_of_f_members_cost_the_origin_nothing(members):
    node = Limited()
    node.receive(3, body := node.batch(3))
    offer(node, body, 2)
    fetch(node, body, *members)
    assert left(node, "n3") == BURST_US - 5_000


def test_requests_of_lagging_members_cost_the_origin_nothing():
    node = Limited()
    node.receive(3, body := node.batch(3))
    node.bodies.record_commit(body.ref, 1)
    fetch(node, body, 1, 2)
    assert left(node, "n3") == BURST_US - 5_000


def test_a_surcharge_for_a_correct_member_raises_no_limit_of_a_faulty_one():
    node = Limited()
    node.receive(1, body := node.batch(1, 30_000))
    offer(node, body, 2)
    fetch(node, body, 2)
    assert node.receive(3, node.batch(3, BURST_US + 1))
    assert not node.receive(3, node.batch(3))


def test_only_the_newest_batches_are_remembered():
    node = Limited()
    for _ in range(REMEMBERED + 10):
        node.clock.now += TICK_MS
        assert node.receive(3, node.batch(3, 300))
    assert len(node.batches._paid) == REMEMBERED


# --- Proposals --------------------------------------------------------------------------------------------------------


def proposed(node: Limited, leader: int = 1, origin: int = 3, us: int = 5_000) -> BatchBody:
    """Return a batch that a proposal has named, and that is not here."""
    body = node.batch(origin, us)
    node.bodies.want((body.ref,), (leader,))
    return body


def test_a_waiting_batch_that_a_proposal_names_passes_at_once_and_is_not_fetched():
    node = Limited()
    older, named = in_debt(node), node.batch(3)
    node.receive(3, named)
    node.bodies.want((named.ref,), (1,))
    assert node.batches.before_send("n1", FetchBodies((named.ref.digest, bytes(32)))) == FetchBodies((bytes(32),))
    assert request(node, named, 1) is None
    assert node.release() == [named]
    assert node.batches._waiting["n3"] == [older]


def test_a_leader_pays_once_for_the_copies_of_a_waiting_batch():
    node = Limited()
    body = in_debt(node)
    for _ in range(10):
        node.receive(3, body)
    node.bodies.want((body.ref,), (1,))
    assert node.batches.release() == [Arrival("n3", body)]
    assert left(node, "n1", PayerRole.PROPOSER) == 2 * SAVED_US - 5_000


def test_a_leader_pays_once_for_copies_that_arrive_together():
    """The replica gets each batch before the next one is admitted."""
    node = Limited()
    body = proposed(node)
    for _ in range(3):
        node.receive(2, body)
    assert left(node, "n1", PayerRole.PROPOSER) == 2 * SAVED_US - 5_000


def test_a_proposed_batch_costs_neither_the_member_whose_name_it_has_nor_the_leader_as_origin():
    node = Limited()
    assert node.receive(1, proposed(node))
    retried = proposed(node)
    node.bodies.ask_again(0)
    assert node.receive(3, retried), "an answer: the leader may have forged the name"
    assert (left(node, "n1"), left(node, "n3")) == (BURST_US, BURST_US)
    assert left(node, "n1", PayerRole.PROPOSER) == 2 * SAVED_US - 10_000


@pytest.mark.parametrize("senders", [(3, 1), (1, 3)], ids=["before the answer", "after the answer"])
def test_the_origin_pays_for_a_batch_that_a_proposal_has_only_overtaken(senders):
    node = Limited()
    body = proposed(node)
    for sender in senders:
        node.receive(sender, body)
    assert (left(node, "n3"), left(node, "n1", PayerRole.PROPOSER)) == (BURST_US - 5_000, 2 * SAVED_US)


def test_a_committed_batch_costs_no_member_anything():
    node = Limited()
    body = proposed(node)
    node.bodies.record_commit(body.ref, 1)
    assert node.receive(3, body)
    assert (left(node, "n3"), left(node, "n1", PayerRole.PROPOSER)) == (BURST_US, 2 * SAVED_US)


def test_a_leader_can_propose_all_that_a_faulty_member_sends_and_offers_to_it_alone():
    leader, backup = Limited(), Limited()

    def propose(body: BatchBody) -> None:
        backup.settle(leader.clock.now - backup.clock.now)
        for one in (body, backup.batch(2, body.ref.size // 64 // 4)):
            backup.bodies.want((one.ref,), (1,))
            assert backup.receive(1, one)

    for piece_us in (OWED_US, 5_000):
        rate_of_n3(leader, piece_us=piece_us, then=propose)
    assert not backup.batches._costly


def test_a_leader_may_propose_as_much_as_the_busiest_origin_makes():
    node = Limited()
    for _ in range(1_000):
        node.clock.now += TICK_MS
        node.batches.on_own_batch(node.batch(0))
        assert node.receive(1, proposed(node))


def test_a_leader_gathers_no_debt_while_no_other_member_needs_the_node():
    node = Limited()
    node.lengths = [0] * 4
    node.settle()
    assert all(node.receive(1, proposed(node, us=OWED_US)) for _ in range(100))
    assert left(node, "n1", PayerRole.PROPOSER) == 2 * SAVED_US


def overspend(node: Limited) -> None:
    """Let n1 propose batches that only it has, until it is in debt."""
    for _ in range(4):
        assert node.receive(1, proposed(node, us=OWED_US))


def test_batches_that_a_leader_in_debt_names_are_taken_only_from_others():
    node = Limited()
    overspend(node)
    body = proposed(node)
    assert request(node, body, 1) is None
    assert not node.receive(1, body)
    assert request(node, body, 2) == FetchBodies((body.ref.digest,))
    assert node.receive(2, body)


def test_a_leader_that_has_overspent_is_reported_and_gets_no_new_chance_at_once():
    node = Limited()
    overspend(node)
    assert node.batches._costly == {"n1"}
    node.settle(2_000)
    assert not node.receive(1, proposed(node))
    assert node.receive(1, node.batch(1)), "faulty members may have caused that"
    node.settle(2_000)
    assert node.receive(1, proposed(node))


def test_a_leader_is_reported_again_while_an_accomplice_supplies_its_batches():
    node = Limited()
    overspend(node)
    node.batches._costly.clear()
    assert node.receive(2, proposed(node))
    assert node.batches._costly == {"n1"}


def test_a_waiting_batch_that_another_member_has_supplied_leaves_the_queue():
    node = Limited()
    body = in_debt(node)
    node.bodies.store(body, 0)
    assert node.batches.release() == [Arrival("n3", body)]


def greedy(node: Limited) -> int:
    """Let n1 send and propose batches of its own until it is reported; return how many have passed."""
    passed = 0
    while not node.batches._costly and passed < 200:
        body = node.batch(1)
        if not node.receive(1, body):
            node.bodies.want((body.ref,), (1,))
            assert node.release() == [body]
        passed += 1
    return passed


def test_a_leader_gets_only_half_as_many_of_its_own_batches_through_its_proposals():
    assert greedy(Limited()) * 5_000 <= BURST_US + SAVED_US + 2 * 5_000


def test_a_leader_that_overspends_on_its_own_batches_loses_its_share_for_a_while():
    node = Limited()
    greedy(node)
    node.settle(4_000)
    assert not node.receive(1, node.batch(1))


# --- Offers -----------------------------------------------------------------------------------------------------------


def offered(node: Limited, by: int, us: int = 5_000) -> BatchBody:
    body = node.batch(2, us)
    node.bodies.want_offered((body.ref,), by)
    return body


def test_offered_batches_have_a_small_allowance_of_their_own():
    node, taken = Limited(), 0
    for _ in range(3_000):
        node.clock.now += TICK_MS
        body = offered(node, 3, 1_000)
        taken += 1_000 * node.receive(3, body)
        node.bodies.discard([body.ref])
    assert taken - 2 * BURST_US == pytest.approx(3_000 * TICK_MS * OFFERED_PART * BASE, rel=0.02)
    assert (left(node, "n3"), left(node, "n2")) == (BURST_US, BURST_US)


def test_a_batch_is_neither_requested_nor_verified_for_an_offerer_in_debt():
    node = Limited()
    assert node.receive(3, offered(node, 3, OWED_US))
    body = offered(node, 3)
    assert request(node, body, 3) is None
    assert not node.receive(3, body)
    assert (node.batches.would_admit("n3"), node.batches.would_admit("n1")) == (False, True)


def test_an_offerer_in_debt_cannot_have_the_broadcast_of_a_correct_origin_dropped():
    node = Limited()
    assert node.receive(3, offered(node, 3, OWED_US))
    body = offered(node, 3)
    assert node.batches.transfer_discount("n2", body.ref) == 1
    assert node.receive(2, body)
    assert left(node, "n2") < BURST_US


def test_the_savings_of_a_member_grow_with_the_faults_that_an_epoch_tolerates():
    node, payer = Limited(engine="raft"), Payer("n1", PayerRole.PROPOSER)
    assert left(node, *payer) == SAVED_US
    node.settings = settings_with("pbft")
    node.settle()
    node.batches._allowances.spend(payer, 0)
    assert left(node, *payer) == 2 * SAVED_US


def test_an_offerer_in_debt_cannot_keep_its_waiting_batch_from_a_correct_one():
    node = Limited()
    body = in_debt(node)
    assert node.receive(3, offered(node, 3, OWED_US))
    for offerer in (3, 1):
        node.bodies.want_offered((body.ref,), offerer)
    assert node.release() == []
    assert request(node, body, 1) == FetchBodies((body.ref.digest,))
    assert node.receive(1, body)


def test_only_the_bytes_of_a_batch_that_is_of_use_are_cheap():
    node = Limited()
    node.receive(3, known := node.batch(3))
    useful = (3, node.batch(3)), (2, proposed(node))
    useless = (3, known), (2, node.batch(3))
    discounts = [node.batches.transfer_discount(f"n{sender}", body.ref) for sender, body in (*useful, *useless)]
    assert discounts == [1, 1, None, None]


# --- Polling ----------------------------------------------------------------------------------------------------------


def test_a_batch_is_released_when_time_has_paid_for_it():
    node = Limited()
    waiting = in_debt(node)
    assert node.batches.has_news
    assert node.batches.poll().released == []
    assert (node.batches.has_news, node.batches.is_waiting) == (False, True)
    node.clock.now += 60_000
    assert node.batches.poll().released == [Arrival("n3", waiting)]
    assert not node.batches.is_waiting


def test_a_costly_leader_is_reported_once():
    node = Limited()
    overspend(node)
    assert node.batches.has_news
    assert [node.batches.poll().costly for _ in range(2)] == [["n1"], []]


def test_this_node_pauses_its_own_batches_while_it_cannot_pay_for_them():
    node = Limited()
    node.batches.on_own_batch(node.batch(0, OWED_US))
    assert node.batches.has_news
    assert [node.batches.poll().pauses_batches for _ in range(2)] == [True, None]
    assert node.batches.is_waiting
    node.clock.now += 60_000
    assert [node.batches.poll().pauses_batches for _ in range(2)] == [False, None]
