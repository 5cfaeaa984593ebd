"""The planner spreads groups over failure domains and machines, and their leaders, with few moves."""

from collections import Counter
from itertools import combinations, product

import pytest
from hypothesis import given, strategies as st

from bftkit.admin.placement import GroupMove, Placement, choose_leaders, moves_to, place_groups


def machines(count: int) -> dict[str, str]:
    return {f"n{number}": "" for number in range(count)}


def seated(placed) -> list[Placement]:
    return [Placement(len(members), tuple(members)) for members in placed]


def spread(placed, names) -> int:
    loads = [sum(name in members for members in placed) for name in names]
    return max(loads) - min(loads)


def all_moves(seats, placed, domains) -> list[GroupMove]:
    return [move for group, each in enumerate(seats) for move in moves_to(group, each, placed[group], domains)]


def squares(values) -> int:
    return sum(count**2 for count in Counter(values).values())


shapes = given(groups=st.integers(2, 24), size=st.integers(1, 5), spare=st.integers(0, 6))


@pytest.mark.full
@shapes
def test_a_new_machine_takes_its_share_and_nothing_else_moves(groups, size, spare):
    few, more = machines(size + spare), machines(size + spare + 1)
    before = place_groups([Placement(size)] * groups, few)
    after = place_groups(seated(before), more)
    leaders = choose_leaders(before)
    for placed, names, led in ((before, few, leaders), (after, more, choose_leaders(after, leaders))):
        assert spread(placed, names) <= 1
        assert spread([[name] for name in led], names) <= 1
        assert all(name in members for name, members in zip(led, placed, strict=True))
        assert choose_leaders(placed, led) == led
    assert [move.new for move in all_moves(seated(before), after, more)] == [*more][-1:] * (groups * size // len(more))


@shapes
def test_the_groups_of_a_removed_machine_move_and_hardly_another(groups, size, spare):
    few = machines(size + spare)
    before = seated(place_groups([Placement(size)] * groups, machines(size + spare + 1)))
    after = place_groups(before, few)
    assert spread(after, few) <= 1
    assert all(len(few.keys() & set(members)) == size for members in after)
    assert sum(move.old in few for move in all_moves(before, after, few)) <= 1


@pytest.mark.full
@given(st.data(), st.lists(st.sampled_from("abc"), min_size=3, max_size=5), st.integers(1, 3))
def test_no_placement_is_better_spread_whatever_the_start(data, zones, size):
    domains = dict(zip(machines(len(zones)), zones, strict=True))
    start = st.lists(st.sampled_from([*domains, "gone"]), unique=True, max_size=4)
    placed = place_groups([Placement(size, tuple(data.draw(start))) for _ in range(3)], domains)

    def crowding(members) -> int:
        return squares(domains[name] for name in members)

    choices = list(combinations(domains, size))
    best = [members for members in choices if crowding(members) == min(map(crowding, choices))]
    assert all(members in best for members in placed)
    assert squares(sum(placed, ())) == min(squares(sum(other, ())) for other in product(best, repeat=3))
    assert place_groups(seated(placed), domains) == placed


@pytest.mark.full
@given(groups=st.integers(2, 10), size=st.integers(1, 4), spare=st.integers(0, 3))
def test_planning_anew_after_every_step_takes_no_more_moves(groups, size, spare):
    seats, more = seated(place_groups([Placement(size)] * groups, machines(size + spare))), machines(size + spare + 1)
    for _ in range(2 * len(all_moves(seats, place_groups(seats, more), more))):
        move = all_moves(seats, place_groups(seats, more), more)[0]
        members = seats[move.group].members
        moved = Placement(size, tuple(move.new if name == move.old else name for name in members))
        seats[move.group] = moved if move.new in seats[move.group].learners else Placement(size, members, (move.new,))
    assert not all_moves(seats, place_groups(seats, more), more)


def test_no_failure_domain_is_crowded_between_two_moves():
    domains = {"n0": "a", "n1": "b", "n2": "b", "n3": "a"}
    moves = moves_to(0, Placement(2, ("n0", "n1")), ("n2", "n3"), domains)
    assert {(move.old, move.new) for move in moves} == {("n0", "n3"), ("n1", "n2")}


@pytest.mark.full
@shapes
def test_a_machine_that_is_down_gets_a_group_only_if_no_other_can(groups, size, spare):
    before = place_groups([Placement(size)] * groups, machines(size + spare + 1))
    after = place_groups(seated(before), machines(size + spare), down={"n0"})
    assert {len(members) for members in after} == {size}
    assert not spare or all("n0" in old for old, new in zip(before, after, strict=True) if "n0" in new)


@given(st.lists(st.sampled_from("abcd"), min_size=4, max_size=7), st.sets(st.sampled_from([*machines(7)])))
def test_silencing_machines_gains_an_organization_no_seat(owners, down):
    domains, groups = dict(zip(machines(len(owners)), owners, strict=True)), [Placement(4)] * 2
    usual, attacked = (place_groups(groups, domains, down=each, domains_first=True) for each in ((), down))
    assert len({squares(map(domains.get, members)) for members in usual + attacked}) == 1
