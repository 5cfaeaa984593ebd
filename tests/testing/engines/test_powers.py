"""Drawn voting powers have their shapes, and faulty members stay within the tolerated power."""

from functools import partial
from itertools import combinations, product
from random import Random

import pytest

from bftkit.core.quorum import FaultModel, Quorum
from bftkit.testing.engines.powers import (
    SHAPES,
    bare_quorums,
    draw_faulty,
    draw_powers,
    draw_shared_powers,
    near_quorums,
    tolerated,
)

UNEQUAL = Quorum.of(FaultModel.BYZANTINE, [6, 3, 1, 1, 1, 1])
"""A total power of 13, of which 4 may be faulty and 9 form a quorum."""


def groups(shape, sizes=range(3, 8)):
    for model, members, seed in product(FaultModel, sizes, range(20)):
        powers = draw_powers(partial(Quorum.of, model), members, Random(seed), shape)
        assert len(powers) == members
        yield Quorum.of(model, powers)


@pytest.mark.parametrize("shape", [*SHAPES, None])
def test_powers_are_positive_and_their_totals_reach_the_limit_and_every_remainder(shape):
    drawn = [quorum.powers for quorum in groups(shape, (1, 2, 3, 4, 7, 30))]
    assert min(map(min, drawn)) >= 1
    assert max(map(sum, drawn)) == 2**60
    assert {sum(powers) % 3 for powers in drawn} == {0, 1, 2}


def test_one_member_holds_exactly_the_tolerated_power():
    assert all(quorum.faults in quorum.powers for quorum in groups("at the fault limit"))


def test_most_members_are_tiny():
    assert all(quorum.powers.count(1) > quorum.members / 2 for quorum in groups("many tiny"))


def test_some_sets_hold_exactly_a_quorum_and_others_one_less():
    for quorum in groups("at the quorum"):
        sums = {sum(some) for size in range(quorum.members) for some in combinations(quorum.powers, size)}
        assert {quorum.quorum - 1, quorum.quorum} <= sums


def test_faulty_members_are_tolerated_and_no_further_member_would_be():
    random = Random(1)
    for quorum in groups(None):
        faulty = draw_faulty(quorum, random)
        assert quorum.power_of(faulty) <= quorum.faults
        assert not any(quorum.tolerates([*faulty, other]) for other in quorum.others(faulty))


def test_both_few_heavy_and_many_light_members_are_drawn_as_faulty():
    assert {len(draw_faulty(UNEQUAL, Random(seed))) for seed in range(20)} == {2, 4}


def test_a_candidate_that_is_too_powerful_is_skipped():
    assert tolerated(UNEQUAL, [0, 5, 4, 1, 3]) == [3, 4, 5]


def test_the_sets_at_the_edge_of_a_quorum():
    def sizes(sets):
        return [(len(members), UNEQUAL.power_of(members)) for members in sets]

    assert sizes(near_quorums(UNEQUAL)) == [(5, 7), (3, 8)]
    assert bare_quorums(UNEQUAL) == [[0, 1]]
    assert sizes(bare_quorums(UNEQUAL, including=[5])) == [(3, 10), (4, 9)]


@pytest.mark.parametrize(("model", "members"), [(FaultModel.CRASH, 3), (FaultModel.BYZANTINE, 4)])
def test_shared_powers_make_no_member_a_quorum_by_itself(model, members):
    for seed in range(50):
        quorum = Quorum.of(model, draw_shared_powers(partial(Quorum.of, model), members, Random(seed)))
        assert not any(quorum.is_quorum([member]) for member in range(members))
