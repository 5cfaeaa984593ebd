"""Leader schedules: every member leads, and the default is round robin."""

from collections import Counter
from itertools import combinations, pairwise, product

import msgspec
import pytest
from hypothesis import given, strategies as st

from bftkit.core.bounds import MAX_POWER
from bftkit.core.engine import EngineContext
from bftkit.core.epoch import Limits
from bftkit.core.leader_schedule import (
    MAX_LEADER_SHARE,
    RoundRobin,
    WeightedRoundRobin,
    rotation_by_power,
    schedule_of,
    shares_problem,
    weighted_order,
)
from bftkit.core.membership import Member, Membership
from bftkit.core.quorum import FaultModel, Quorum
from bftkit.plugins import load_engine


class Always(msgspec.Struct, frozen=True):
    """One member leads for ever."""

    member: int

    def leader(self, view: int) -> int:
        return self.member


def membership(members: int) -> Membership:
    keys = [bytes([index + 1]) * 32 for index in range(members)]
    return Membership(tuple(Member(f"n{index}", key) for index, key in enumerate(keys)), FaultModel.BYZANTINE)


@given(st.integers(1, 31), st.integers(0, 2**53))
def test_within_n_views_each_member_leads_once(members, view):
    schedule = RoundRobin(members)
    assert schedule.leader(0) == 0
    assert sorted(schedule.leader(view + step) for step in range(members)) == list(range(members))


@given(st.lists(st.integers(1, MAX_LEADER_SHARE), min_size=1, max_size=10))
def test_each_member_leads_as_often_as_its_share_says(shares):
    order = weighted_order(shares)
    assert [order.count(who) for who in range(len(shares))] == shares
    schedule = schedule_of(shares)
    assert [schedule.leader(view) for view in range(2 * len(order))] == [*order, *order]


@given(st.lists(st.integers(1, MAX_LEADER_SHARE), min_size=4, max_size=7))
def test_no_member_leads_for_long_without_a_break(shares):
    order = weighted_order(shares) * 2
    longest = 0
    for who in range(len(shares)):
        run = 0
        for leader in order:
            run = run + 1 if leader == who else 0
            longest = max(longest, run)
    assert longest <= MAX_LEADER_SHARE // 2


def test_the_heaviest_leads_first_and_equal_ones_in_turn():
    assert weighted_order([1, 3, 1]) == (1, 0, 1, 2, 1)
    assert schedule_of([2, 2, 2, 2]) == RoundRobin(4)
    assert schedule_of([1, 2, 1]) == WeightedRoundRobin((1, 0, 2, 1))


@pytest.mark.parametrize("share", [0, MAX_LEADER_SHARE + 1])
def test_a_share_out_of_range_is_refused(share):
    with pytest.raises(ValueError, match="between 1 and 8"):
        schedule_of([1, 1, share])


def test_a_context_follows_the_shares_of_its_members():
    members = membership(4).members
    heavy = Membership((msgspec.structs.replace(members[0], leader_share=3), *members[1:]), FaultModel.BYZANTINE)
    context = EngineContext(0, heavy, None, Limits())
    assert [context.leaders.leader(view) for view in range(6)] == list(weighted_order([3, 1, 1, 1]))


@pytest.mark.parametrize("members", [1, 4, 7])
def test_a_context_has_round_robin_by_default(members):
    context = EngineContext(0, membership(members), None, Limits())
    assert context.leaders == RoundRobin(members)


def test_a_context_keeps_the_schedule_that_it_is_given():
    context = EngineContext(0, membership(4), None, Limits(), Always(2))
    assert context.leaders.leader(5) == 2
    assert msgspec.structs.replace(context, own=3).leaders == Always(2)


# --- Shares with which a few silent members could stop the others ---------------------------------------------------


def may_stop(shares, faults: int, successive: int) -> bool:
    """The same, said plainly: try each set of silent members, and each run of turns."""
    order = weighted_order(shares)
    turns = order * (successive + 1)
    runs = [set(turns[first : first + successive]) for first in range(len(order))]
    return any(all(run & set(silent) for run in runs) for silent in combinations(range(len(shares)), faults))


@pytest.mark.full
@pytest.mark.parametrize("successive", [1, 2, 3])
@pytest.mark.quick("1", "2")
def test_all_shares_of_four_are_judged_as_if_each_set_of_silent_members_was_tried(successive):
    for shares in product(range(1, MAX_LEADER_SHARE + 1), repeat=4):
        assert (shares_problem(shares, 1, successive) is not None) is may_stop(shares, 1, successive), shares


@given(st.lists(st.integers(1, MAX_LEADER_SHARE), min_size=4, max_size=7), st.integers(1, 4), st.data())
def test_shares_are_judged_as_if_each_set_of_silent_members_was_tried(shares, successive, data):
    faults = data.draw(st.integers(0, (len(shares) - 1) // 2))
    problem = shares_problem(shares, faults, successive)
    assert (problem is not None) is may_stop(shares, faults, successive)
    if problem is not None and "no choice" not in problem:
        proposed = [int(share) for share in problem.split("; use ")[1].split(" instead")[0].split(", ")]
        assert not may_stop(proposed, faults, successive)


@pytest.mark.parametrize("members", range(1, 101))
def test_equal_shares_always_leave_chains_of_three_to_those_who_are_alive(members):
    faults = (members - 1) // 3
    for share in (1, 5):
        assert shares_problem([share] * members, faults, 3) is None
    assert shares_problem([1] * members, (members - 1) // 2, 1) is None


def test_a_member_that_leads_half_the_time_stands_between_all_others():
    assert shares_problem([4, 1, 1, 1], 1, 2) == (
        "the leader shares 4, 1, 1, 1 could let 1 silent member stall the group, "
        "which needs 2 consecutive live leaders; use 3, 1, 1, 1 instead"
    )
    assert shares_problem([3, 1, 1, 1], 1, 2) is None
    assert "2, 1, 1, 1 instead" in str(shares_problem([3, 1, 1, 1], 1, 3))
    assert shares_problem([8, 1, 1, 1], 1, 1) is None
    assert "no choice of shares avoids this" in str(shares_problem([1, 1, 1, 1], 1, 4))


def test_many_members_with_uneven_shares_are_judged_soon():
    shares = [1 + number * number % MAX_LEADER_SHARE for number in range(100)]
    assert shares_problem(shares, 33, 3) is None


def test_the_search_for_silent_members_gives_up():
    """The complete search would not end within the timeout of the test."""
    assert shares_problem([1 + member % MAX_LEADER_SHARE for member in range(130)], 43, 4) is not None


# --- Voting power -----------------------------------------------------------------------------------------------------

unequal_powers = st.lists(st.integers(1, 9) | st.integers(1, MAX_POWER // 8), min_size=2, max_size=8).filter(
    lambda powers: len(set(powers)) > 1
)
first_views = st.integers(0, 2**53)


def leaders_from(powers, first: int, count: int) -> list[int]:
    return [*map(rotation_by_power(powers).leader, range(first, first + count))]


def with_powers(powers, shares=None) -> Membership:
    members = zip(membership(len(powers)).members, powers, shares or [1] * len(powers), strict=True)
    changed = (msgspec.structs.replace(each, power=power, leader_share=share) for each, power, share in members)
    return Membership(tuple(changed), FaultModel.BYZANTINE)


@given(unequal_powers, first_views)
def test_members_lead_in_proportion_to_their_power_in_every_run_of_views(powers, first):
    turns = Counter(leaders_from(powers, first, 500))
    for member, power in enumerate(powers):
        assert abs(turns[member] - 500 * power / sum(powers)) <= 5


def test_the_rotation_is_fixed_because_all_members_must_agree_on_it():
    assert leaders_from((1, 4, 2, 3), 0, 10) == [1, 3, 1, 2, 3, 1, 2, 1, 0, 3]


@given(unequal_powers, first_views)
def test_only_the_ratios_of_the_powers_matter(powers, first):
    assert leaders_from([7 * power for power in powers], first, 20) == leaders_from(powers, first, 20)


def test_huge_powers_and_views_need_neither_time_nor_memory():
    schedule = rotation_by_power((1, MAX_POWER - 2, 1))
    assert len(msgspec.msgpack.encode(schedule)) < 100
    assert schedule.leader(2**53 - 1) == 1


@given(unequal_powers, first_views)
def test_a_member_with_less_than_a_third_never_leads_twice_in_a_row(powers, first):
    for leader, following in pairwise(leaders_from(powers, first, 100)):
        assert leader != following or 3 * powers[leader] >= sum(powers)


@given(unequal_powers, first_views, st.data())
def test_silent_members_with_less_than_a_third_leave_three_live_leaders_in_a_row(powers, first, data):
    quorum, silent = Quorum.of(FaultModel.BYZANTINE, powers), []
    for member in data.draw(st.permutations(range(len(powers)))):
        if quorum.tolerates([*silent, member]):
            silent.append(member)
    assert "+++" in "".join("-" if leader in silent else "+" for leader in leaders_from(powers, first, 200))


@given(first_views)
def test_many_light_members_never_lead_in_succession(first):
    powers = [1] * 15 + [742, 742, 743, 743] + [1] * 15
    assert all(powers[one] + powers[other] > 2 for one, other in pairwise(leaders_from(powers, first, 500)))


def test_equal_powers_leave_the_schedule_to_the_leader_shares():
    assert rotation_by_power((5, 5, 5)) == with_powers((5, 5, 5)).leaders() == RoundRobin(3)
    assert with_powers((5, 5, 5), (2, 1, 1)).leaders() == schedule_of((2, 1, 1))


def test_an_engine_gets_the_rotation_by_power_which_excludes_unequal_shares():
    assert EngineContext(0, with_powers((1, 2, 3)), None, Limits()).leaders == rotation_by_power((1, 2, 3))
    with pytest.raises(ValueError, match="leader shares must be equal"):
        with_powers((1, 2, 3), (2, 1, 1)).leaders()


@pytest.mark.parametrize(
    ("powers", "shares", "needed", "problem"),
    [
        ((33, 23, 22, 22), None, 3, None),
        ((33, 23, 22, 22), None, 4, "with unequal voting powers, silent members could stall hotstuff"),
        ((40, 35, 35), None, 4, "needs 4 live leaders in a row"),
        ((6, 5), None, 4, None),  # neither member may be silent
        ((9, 9, 9, 9), (3, 1, 1, 1), 2, None),
        ((9, 9, 9, 9), (4, 1, 1, 1), 2, "share"),
    ],
)
def test_powers_are_refused_if_silent_members_could_interrupt_every_run_of_leaders(powers, shares, needed, problem):
    spec = msgspec.structs.replace(load_engine("hotstuff"), consecutive_leaders_needed=lambda options: needed)
    found = spec.leaders_problem(with_powers(powers, shares), None)
    assert found is None if problem is None else problem in str(found)
