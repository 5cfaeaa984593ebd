"""Every engine with unequal voting powers: many silent members, very small groups, and the choice of leaders."""

from collections import Counter
from collections.abc import Sequence

import msgspec
import pytest

from bftkit.core.block import headers_of
from bftkit.core.inputs import SuspectLeader
from bftkit.core.leader_schedule import LeaderSchedule, rotation_by_power
from bftkit.testing.engines.group import EngineGroup
from tests.plugins.raft.parts import elected
from tests.plugins.weighted_groups import VARIANTS, current_leader, decide_batch, group_of

# --- 30 silent members with 1 % of the power, and four others ---------------------------------------------------------

HEAVY = {"first": (30, 31, 32, 33), "last": (0, 1, 2, 3), "interleaved": (4, 13, 21, 30)}
"""The four members that run, by the place of the silent members."""

SILENT_VIEW = 55
"""The first view that a silent member leads. The next one is view 144."""

MOST_TIMEOUTS = {"raft": (2.3, 3.2), "pbft": (1.3, 3.3), "hotstuff": (1.3, 3.1), "simplex": (1.1, 2.1)}
"""The longest wait for a batch in base timeouts: with all four members running, and with one of them crashed.

A silent leader costs one timeout, and PBFT and HotStuff first spend a quarter of a timeout on forwarding the batch. If
a crashed leader follows, its timeout is longer. Raft's members wait one more timeout when the scheduled member is
silent, and the bounds allow for the longest random delay.
"""


class StartingAt(msgspec.Struct, frozen=True):
    """A schedule without its first views."""

    schedule: LeaderSchedule
    first: int

    def leader(self, view: int) -> int:
        return self.schedule.leader(self.first + view)


def with_silent_members(variant: str, place: str, first_view: int = 0) -> EngineGroup:
    powers = [1485 if member in HEAVY[place] else 2 for member in range(34)]
    silent = [member for member in range(34) if member not in HEAVY[place]]
    schedule = rotation_by_power(powers)
    assert sum(powers[member] for member in silent) * 100 == sum(powers)
    assert schedule.leader(SILENT_VIEW) in silent
    return group_of(variant, powers, down=silent, leaders=StartingAt(schedule, first_view))


def longest_wait(variant: str, place: str, first_view: int, crashed: int | None) -> float:
    """Decide batches, past two turns of silent members if leaders rotate, and return the longest wait."""
    group = with_silent_members(variant, place, first_view)
    if crashed is not None:
        group.crash(HEAVY[place][crashed])
    running = next(one for one in group.instances if one.alive)
    waits = [decide_batch(group) for _ in range(5)]
    while group.spec.view_for_each_position and first_view + running.engine.view < 150:
        waits.append(decide_batch(group))
    return max(waits)


@pytest.mark.full
@pytest.mark.quick("*-interleaved-None", "raft-*", "pbft-*", "*-first-2")
@pytest.mark.parametrize("crashed", [None, 0, 1, 2, 3])
@pytest.mark.parametrize("place", HEAVY)
@pytest.mark.parametrize("variant", VARIANTS)
def test_thirty_silent_members_cost_few_timeouts(variant, place, crashed):
    engine = variant.partition("-")[0]
    # Raft and PBFT begin with a silent leader. So do the others, whose first view is 1.
    first_view = SILENT_VIEW if engine in ("raft", "pbft") else SILENT_VIEW - 1
    assert longest_wait(variant, place, first_view, crashed) <= MOST_TIMEOUTS[engine][crashed is not None]


@pytest.mark.parametrize("place", HEAVY)
@pytest.mark.parametrize("variant", ["raft", "pbft"])
def test_a_leader_whose_successor_is_silent_is_replaced_within_few_timeouts(variant, place):
    group = with_silent_members(variant, place, SILENT_VIEW - 1)
    decide_batch(group)
    group.crash(current_leader(group))
    assert decide_batch(group) <= MOST_TIMEOUTS[variant][1]


def test_silent_members_do_not_prolong_the_skipping_of_correct_leaders():
    """When the network slows down, HotStuff finds every leader slow, and must stop skipping them to decide."""
    group = with_silent_members("hotstuff-round_robin-three_chain", "last")
    for _ in range(14):
        decide_batch(group)
    group.delay_ms = (400, 400)
    assert max(decide_batch(group) for _ in range(8)) <= 6  # four equal members need 4.8


@pytest.mark.full
@pytest.mark.parametrize("variant", [each for each in VARIANTS if each.endswith("three_chain")])
def test_a_member_just_under_a_third_that_never_proposes_stays_skipped_until_the_others_form_a_chain(variant):
    group = group_of(variant, (33, 23, 22, 22))
    group.deliverable = lambda sender, receiver, what: sender != 0 or type(what).__name__ != "Proposal"
    assert max(decide_batch(group) for _ in range(30)) <= 3  # 45 if skipping ends after four failed rounds


@pytest.mark.full
def test_members_that_are_down_stay_skipped_after_a_short_outage_has_made_correct_leaders_look_slow():
    group = group_of("hotstuff-round_robin-three_chain", (30, 24, 35, 26, 4, 18, 23), down=[2, 5])
    for _ in range(6):
        group.deliverable = lambda sender, receiver, what: type(what).__name__ != "Proposal"
        group.submit(f"at {group.now}", 0)
        group.run(3000)
        group.deliverable = None
        assert decide_batch(group) <= 15


# --- One to three members ---------------------------------------------------------------------------------------------

SMALL = [(1,), (2**60,), (1, 1), (2, 3), (1, 9), (1, 1, 1), (2, 3, 4), (1, 2**60 - 2, 1), (2**59, 2**58, 2**58)]


@pytest.mark.parametrize("powers", SMALL, ids=str)
@pytest.mark.parametrize("variant", VARIANTS)
def test_a_small_group_decides_and_survives_what_it_can(variant, powers):
    group = group_of(variant, powers, checked=True)
    for _ in range(5):
        decide_batch(group)
    for member in range(len(powers)):
        group.crash(member)
        rest = group.quorum.others([member])
        if not group.quorum.is_quorum(rest):
            ref = group.submit(f"without {member}")
            group.run(3000)
            assert not any(ref.digest in one.decided for one in group.instances)
        # The three-chain rule needs three live leaders in a row. A member with a third of the power prevents that.
        elif not variant.endswith("three_chain") or group.quorum.tolerates([member]):
            decide_batch(group)
            decide_batch(group)
        group.restart(member)
        decide_batch(group)
    for member in range(len(powers)):
        group.crash(member)
    for member in range(len(powers)):
        group.restart(member)
    decide_batch(group)


# --- Leaders ----------------------------------------------------------------------------------------------------------

POWERS = (4, 30, 1, 25, 20, 20)


def assert_by_power(leaders: Sequence[int], powers: Sequence[int], within: float) -> None:
    counts = Counter(leaders)
    shares = [counts[member] / len(leaders) for member in range(len(powers))]
    assert shares == pytest.approx([power / sum(powers) for power in powers], abs=within)


def authors(variant: str, powers: Sequence[int], blocks: int) -> list[int]:
    group = group_of(variant, powers)
    group.delay_ms = (1, 5)  # so that every member's vote is in some certificates
    log = group.instances[0].log
    while len(log) < blocks:
        decide_batch(group)
    return [(headers_of(entry.proof.links) or ())[-1].author for entry in log]


@pytest.mark.full
@pytest.mark.parametrize(
    ("variant", "within"),
    # Reputation excludes the latest authors, which takes some turns from the heaviest members.
    [("hotstuff-round_robin-jolteon", 0.02), ("simplex", 0.02), ("hotstuff-reputation-jolteon", 0.07)],
)
def test_members_author_blocks_by_power(variant, within):
    assert_by_power(authors(variant, POWERS, 150), POWERS, within)


@pytest.mark.full
def test_reputation_favours_none_of_the_members_with_equal_power():
    powers = (32, 32, 32, 1, 1, 1, 1)
    assert_by_power(authors("hotstuff-reputation-jolteon", powers, 200), powers, 0.05)


@pytest.mark.full
def test_pbft_chooses_primaries_by_power():
    group, primaries = group_of("pbft", POWERS), []
    for view in range(60):
        decide_batch(group)
        assert group.instances[0].engine.view == view
        primaries.append(current_leader(group))
        for one in group.instances:
            group.step(one, SuspectLeader(group.now, primaries[-1]))
        group.run(1000)
    assert_by_power(primaries, POWERS, 0.03)


@pytest.mark.full
def test_raft_elects_leaders_by_power():
    group, winners = group_of("raft", POWERS), []
    for _ in range(100):
        winners.append(elected(group).identity)
        group.run(100)
        group.crash(winners[-1])
        elected(group)
        group.restart(winners[-1])
    assert_by_power(winners, POWERS, 0.06)
