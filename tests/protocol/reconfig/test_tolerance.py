"""When a group tolerates the Byzantine members of its newest epoch."""

import pytest
from msgspec.structs import replace

from bftkit.core.membership import Member
from bftkit.core.quorum import FaultModel
from bftkit.protocol.reconfig.lease import LEASE_MS
from bftkit.protocol.reconfig.tolerance import Tolerance, tolerance_of, with_signers
from tests.replication.replica.epochs.changes import SPECS, chain_from, governed

CRASH, BYZANTINE = FaultModel.CRASH, FaultModel.BYZANTINE


def configs(*epochs):
    return [
        replace(
            governed().config,
            epoch=epoch,
            fault_model=model,
            members=tuple(Member(f"n{each}", bytes([each]) * 32) for each in numbers),
        )
        for epoch, (model, numbers) in enumerate(epochs)
    ]


def entered(count: int):
    return {f"n{each}": [(9, 0)] for each in range(count)}


@pytest.mark.parametrize(
    ("model", "before", "after", "needed"),
    [(CRASH, 4, 4, 3), (CRASH, 5, 5, 4), (CRASH, 6, 6, 4), (CRASH, 7, 7, 6), (CRASH, 3, 4, 3), (BYZANTINE, 4, 7, 4)],
)
def test_the_tolerance_begins_one_lease_after_enough_members_have_left(model, before, after, needed):
    epochs = configs((model, range(before)), (BYZANTINE, range(after)))
    still_open = tolerance_of(epochs, entered(needed - 1), 10 * LEASE_MS)
    assert (still_open.now, len(still_open.waiting_for)) == (still_open.target - 1, before - needed + 1)
    early, due = (tolerance_of(epochs, entered(needed), now) for now in (LEASE_MS - 1, LEASE_MS))
    assert (early.now < early.target, early.remaining_ms, early.waiting_for) == (True, 1, ())
    assert due == Tolerance(1, (after - 1) // 3, (after - 1) // 3)


@pytest.mark.parametrize(("model", "before", "after"), [(CRASH, 1, 4), (CRASH, 3, 7), (BYZANTINE, 4, 10)])
def test_an_epoch_whose_quorum_may_be_hostile_needs_an_anchor(model, before, after):
    assert tolerance_of(configs((model, range(before)), (BYZANTINE, range(after))), {}, 0).anchor_epoch == 1


def test_removed_keys_count_as_hostile_forever():
    epochs = configs(*((BYZANTINE, range(first, first + 4)) for first in range(3)))
    assert tolerance_of(epochs[:2], entered(3), LEASE_MS).sentences() == [
        "safe against crashes only; against 1 Byzantine member from 30 s after n3 has entered epoch 1"
    ]
    assert tolerance_of(epochs, entered(6), LEASE_MS) == Tolerance(2, 1, 1, anchor_epoch=1)


def test_a_swap_between_byzantine_engines_needs_no_wait():
    assert tolerance_of(configs(*2 * [(BYZANTINE, range(4))]), {}, 0) == Tolerance(1, 1, 1)


def test_a_member_that_is_down_has_left_if_it_has_signed_a_later_handoff():
    first = governed(spec=SPECS["trusting"])
    for length, tolerated in ((1, 0), (2, 1)):
        links = chain_from(first, length)
        sightings = with_signers(first.config, links, {"n0": [(length, 0)]}, "n0")
        assert tolerance_of([first.config, *(link.config for link in links)], sightings, LEASE_MS).now == tolerated
