"""Leader schedules: every member leads, and the default is round robin."""

from collections import Counter
from itertools import pairwise

import msgspec
import pytest
from hypothesis import given, strategies as st

from bftkit.core.bounds import MAX_POWER
from bftkit.core.engine import EngineContext
from bftkit.core.epoch import EngineLimits
from bftkit.core.leader_schedule import RoundRobin, rotation_by_power
from bftkit.core.membership import Member, Membership
from bftkit.core.quorum import FaultModel, Quorum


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


@pytest.mark.parametrize("members", [1, 4, 7])
def test_a_context_has_round_robin_by_default(members):
    context = EngineContext(0, membership(members), None, EngineLimits())
    assert context.leaders == RoundRobin(members)


def test_a_context_keeps_the_schedule_that_it_is_given():
    context = EngineContext(0, membership(4), None, EngineLimits(), Always(2))
    assert context.leaders.leader(5) == 2
    assert msgspec.structs.replace(context, own=3).leaders == Always(2)


# --- Voting power -----------------------------------------------------------------------------------------------------

unequal_powers = st.lists(st.integers(1, 9) | st.integers(1, MAX_POWER // 8), min_size=2, max_size=8).filter(
    lambda powers: len(set(powers)) > 1
)
first_views = st.integers(0, 2**53)


def leaders_from(powers, first: int, count: int) -> list[int]:
    return [*map(rotation_by_power(powers).leader, range(first, first + count))]


def with_powers(powers) -> Membership:
    members = zip(membership(len(powers)).members, powers, strict=True)
    changed = (msgspec.structs.replace(each, power=power) for each, power in members)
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


def test_equal_powers_lead_in_round_robin():
    assert rotation_by_power((5, 5, 5)) == with_powers((5, 5, 5)).leaders() == RoundRobin(3)


def test_an_engine_gets_the_rotation_by_power():
    assert EngineContext(0, with_powers((1, 2, 3)), None, EngineLimits()).leaders == rotation_by_power((1, 2, 3))
