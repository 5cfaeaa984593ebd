"""Thresholds: two quorums share a correct member, and the correct ones alone are a quorum."""

from fractions import Fraction
from itertools import combinations

import pytest
from hypothesis import given, strategies as st

from bftkit.core.bounds import MAX_POWER
from bftkit.core.quorum import FaultModel, Quorum, members_needed

FIFTH = Fraction(1, 5)
sizes = st.integers(1, 10_000)
models = st.sampled_from(FaultModel)
# Small powers often add up to a threshold exactly, and large ones are beyond the precision of a float.
powers = st.lists(st.integers(1, 5) | st.integers(1, MAX_POWER // 6), min_size=1, max_size=6)


def subsets(members: int) -> list[set[int]]:
    return [set(chosen) for size in range(members + 1) for chosen in combinations(range(members), size)]


@given(sizes)
def test_two_byzantine_quorums_share_a_correct_member(members):
    quorum = Quorum.of(FaultModel.BYZANTINE, members)
    assert 2 * quorum.quorum - members > quorum.faults


@given(sizes)
def test_the_correct_members_alone_are_a_quorum(members):
    for model in FaultModel:
        quorum = Quorum.of(model, members)
        assert members - quorum.faults >= quorum.quorum


@given(sizes)
def test_a_byzantine_quorum_is_no_larger_than_it_must_be(members):
    quorum = Quorum.of(FaultModel.BYZANTINE, members)
    assert 2 * (quorum.quorum - 1) - members <= quorum.faults


@given(sizes)
def test_a_weak_set_has_a_correct_member(members):
    for model in FaultModel:
        quorum = Quorum.of(model, members)
        byzantine = quorum.faults if model is FaultModel.BYZANTINE else 0
        assert quorum.weak > byzantine


@given(sizes)
def test_two_majorities_share_a_member(members):
    assert 2 * Quorum.of(FaultModel.CRASH, members).quorum > members


@pytest.mark.parametrize(
    ("members", "faults", "quorum"),
    [(1, 0, 1), (2, 0, 2), (3, 0, 2), (4, 1, 3), (5, 1, 4), (6, 1, 4), (7, 2, 5), (10, 3, 7), (31, 10, 21)],
)
def test_byzantine_thresholds_of_small_groups(members, faults, quorum):
    assert Quorum.of(FaultModel.BYZANTINE, members) == Quorum(
        members, faults, quorum, faults + 1, (1,) * members, faults, quorum
    )


@given(st.integers(0, 100), st.sampled_from(FaultModel))
def test_the_members_needed_for_some_faults_are_enough_and_not_too_many(faults, model):
    needed = members_needed(model, faults)
    assert Quorum.of(model, needed).faults == faults
    assert needed == 1 or Quorum.of(model, needed - 1).faults < faults


def test_a_group_has_at_least_one_member():
    with pytest.raises(ValueError, match="at least one"):
        Quorum.of(FaultModel.BYZANTINE, 0)


# --- Voting power -----------------------------------------------------------------------------------------------------


@given(models, powers)
def test_two_quorums_by_power_share_a_correct_member(model, powers):
    quorum = Quorum.of(model, powers)
    quorums = [each for each in subsets(len(powers)) if quorum.is_quorum(each)]
    for shared in {frozenset(first & second) for first in quorums for second in quorums}:
        assert quorum.includes_correct(shared)
        assert not quorum.tolerates(shared) if model is FaultModel.BYZANTINE else shared


@given(models, powers)
def test_less_than_a_third_or_half_of_the_power_may_fail_and_the_rest_is_a_quorum(model, powers):
    quorum, is_byzantine = Quorum.of(model, powers), model is FaultModel.BYZANTINE
    for members in subsets(len(powers)):
        may_fail = sum(powers[member] for member in members) * (3 if is_byzantine else 2) < sum(powers)
        assert quorum.tolerates(members) is may_fail
        assert quorum.is_quorum(quorum.others(members)) or not may_fail
        assert quorum.includes_correct(members) is (not may_fail if is_byzantine else bool(members))


@pytest.mark.parametrize(
    ("model", "total", "faults", "weak", "needed"),
    [
        (FaultModel.BYZANTINE, 99, 32, 33, 66),
        (FaultModel.BYZANTINE, 100, 33, 34, 67),
        (FaultModel.BYZANTINE, 101, 33, 34, 68),
        (FaultModel.BYZANTINE, MAX_POWER, 0x555555555555555, 0x555555555555556, 0xAAAAAAAAAAAAAAB),
        (FaultModel.CRASH, 100, 49, 1, 51),
        (FaultModel.CRASH, 101, 50, 1, 51),
        (FaultModel.CRASH, MAX_POWER, 2**59 - 1, 1, 2**59 + 1),
    ],
)
def test_one_unit_of_power_decides_at_each_threshold(model, total, faults, weak, needed):
    def holding(power: int) -> Quorum:
        return Quorum.of(model, (power, total - power))

    assert holding(needed).is_quorum([0]) and not holding(needed - 1).is_quorum([0])
    assert holding(faults).tolerates([0]) and not holding(faults + 1).tolerates([0])
    assert holding(weak).includes_correct([0])
    assert weak == 1 or not holding(weak - 1).includes_correct([0])


def test_a_member_counts_once_and_an_index_outside_the_group_does_not_count():
    quorum = Quorum.of(FaultModel.BYZANTINE, (1, 2, 3, 4))
    assert quorum.power_of([2, 2, 2, 4, -1, 999]) == 3
    assert not quorum.is_quorum([2, 2, 2, -1])
    assert not quorum.includes_correct([2, 2, 4])
    assert quorum.is_quorum(iter([2, 3]))
    assert quorum.others([3, 1, 1, 7]) == [0, 2]


@given(models, st.integers(1, 200))
def test_a_number_of_members_means_that_every_power_is_one(model, members):
    assert Quorum.of(model, members) == Quorum.of(model, [1] * members)


@pytest.mark.parametrize("power", [0, -1, 1.0, True, "1", None])
def test_a_power_is_a_positive_integer(power):
    with pytest.raises(ValueError, match="must be an integer of at least 1"):
        Quorum.of(FaultModel.CRASH, [1, power])


def test_the_total_power_is_bounded():
    assert Quorum.of(FaultModel.CRASH, [MAX_POWER - 1, 1]).is_quorum([0])
    with pytest.raises(ValueError, match=r"at most 2\*\*60"):
        Quorum.of(FaultModel.CRASH, [MAX_POWER, 1])
    with pytest.raises(ValueError, match="at least one member"):
        Quorum.of(FaultModel.CRASH, [])


@given(models, powers)
def test_the_numbers_of_faulty_members_and_of_signers_match_a_search(model, powers):
    quorum, every = Quorum.of(model, powers), subsets(len(powers))
    assert quorum.max_faulty == max(len(each) for each in every if quorum.tolerates(each))
    assert quorum.max_signers == 1 + max(len(each) for each in every if not quorum.is_quorum(each))


@given(models, powers, st.data())
def test_the_reached_value_is_the_highest_that_enough_power_has_reached(model, powers, data):
    quorum, numbers = Quorum.of(model, powers), st.integers(0, 4)
    value = data.draw(st.sampled_from([numbers, st.tuples(numbers, numbers)]))
    values = [data.draw(value) for _ in powers]
    reached = {low: [member for member, each in enumerate(values) if each >= low] for low in values}
    assert quorum.reached_by_quorum(values) == max(low for low in values if quorum.is_quorum(reached[low]))
    assert quorum.reached_by_correct(values) == max(low for low in values if quorum.includes_correct(reached[low]))


@pytest.mark.parametrize("values", [[1, 2], [1, 2, 3, 4]])
def test_a_reached_value_needs_one_value_for_each_member(values):
    with pytest.raises(ValueError, match="zip"):
        Quorum.of(FaultModel.CRASH, 3).reached_by_quorum(values)


@given(powers)
def test_with_a_bound_of_a_fifth_a_quorum_leaves_too_little_for_a_small_certificate(powers):
    quorum, total = Quorum.of(FaultModel.BYZANTINE, powers, FIFTH), sum(powers)
    assert 5 * quorum.faults < total <= 5 * (quorum.faults + 1)
    assert (quorum.quorum, quorum.weak) == (total - quorum.faults, quorum.faults + 1)
    assert total - quorum.quorum + quorum.faults < quorum.outweighing


@given(models, powers)
def test_a_bound_cannot_raise_the_tolerance(model, powers):
    assert Quorum.of(model, powers, Fraction(1, 2)) == Quorum.of(model, powers, model.bound) == Quorum.of(model, powers)


@given(st.integers(1, 100), models, st.sampled_from([FIFTH, Fraction(2, 7), Fraction(1, 3)]))
def test_the_members_needed_follow_the_bound(faults, model, bound):
    members = members_needed(model, faults, bound)
    assert Quorum.of(model, members, bound).faults == faults == Quorum.of(model, members - 1, bound).faults + 1


def test_another_threshold_has_its_own_number_of_signers():
    quorum = Quorum.of(FaultModel.BYZANTINE, [4, 3, 2, 1, 1], FIFTH)
    small = quorum.requiring(quorum.outweighing)
    assert (quorum.quorum, quorum.max_signers, small.quorum, small.max_signers) == (9, 5, 5, 4)
    assert small.is_quorum([0, 4]) and not small.is_quorum([2, 3, 4])
