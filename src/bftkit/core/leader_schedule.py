"""Leader schedules: the leader of each view, round robin or weighted."""

from collections.abc import Sequence
from typing import Protocol

import msgspec

from bftkit.core.ids import ReplicaIndex


class LeaderSchedule(Protocol):
    """The leader of each view.

    All members of an epoch must use the same schedule, or they reject each other's proposals.
    """

    def leader(self, view: int) -> ReplicaIndex:
        """Return the leader of a view (term, round), counted from 0.

        It must always return the same member for the same view.
        """
        ...


MAX_WEIGHT = 8
"""Maximum weight of a member. With four members or more, one of this weight leads at most four successive views."""

_SEARCH_STEPS = 500_000
"""Runs of leaders that the check of one schedule may examine: about a twentieth of a second."""


class RoundRobin(msgspec.Struct, frozen=True):
    """Members lead in turn, in the order of their names: p = v mod n (PBFT §4)."""

    members: int
    """n, the number of voting members."""

    def leader(self, view: int) -> ReplicaIndex:
        """Return the leader of a view."""
        return view % self.members


class WeightedRoundRobin(msgspec.Struct, frozen=True):
    """Members lead in a fixed order, which repeats after its last entry."""

    order: tuple[ReplicaIndex, ...]
    """Leaders of successive views; a member of weight w stands here w times."""

    def leader(self, view: int) -> ReplicaIndex:
        """Return the leader of a view."""
        return self.order[view % len(self.order)]


def weighted_order(weights: Sequence[int]) -> tuple[ReplicaIndex, ...]:
    """Return an order in which each member stands as often as its weight, its turns as far apart as possible.

    This is smooth weighted round robin, as in nginx: in each step every member gains its weight, and the member with
    the most credit takes the turn and pays the sum of all weights. Ties go to the heavier member, then to the lower
    index. Equal weights give plain round robin.
    """
    total = sum(weights)
    credit_of = [0] * len(weights)
    order: list[ReplicaIndex] = []
    for _ in range(total):
        credit_of = [credit + weight for credit, weight in zip(credit_of, weights, strict=True)]
        chosen = max(range(len(weights)), key=lambda member: (credit_of[member], weights[member], -member))
        credit_of[chosen] -= total
        order.append(chosen)
    return tuple(order)


def weights_problem(weights: Sequence[int], faults: int, successive: int) -> str | None:
    """Return why a group with these weights could stop for good, or None.

    `weights` are in the order of the members' names. An engine may need `successive` views with live leaders in a row
    to decide anything. So whichever `faults` members are silent, the schedule must contain such a run without them. A
    heavy member may break this, because its turns stand between those of all others.
    """
    if not _may_stop(weights, faults, successive):
        return None
    silent = f"{faults} silent member{'s' * (faults > 1)}"
    return (
        f"the weights {_listed(weights)} may let {silent} leave no {successive} successive views to the others: "
        f"nothing would be decided; {_suggestion(weights, faults, successive)}"
    )


def _suggestion(weights: Sequence[int], faults: int, successive: int) -> str:
    """Return weights that would work, in words: the given ones, limited to the highest possible maximum."""
    for highest in range(max(weights) - 1, 0, -1):
        lower = [min(weight, highest) for weight in weights]
        if not _may_stop(lower, faults, successive):
            return f"{_listed(lower)} would do"
    return "no weights would do"


def _listed(weights: Sequence[int]) -> str:
    return ", ".join(map(str, weights))


def _may_stop(weights: Sequence[int], faults: int, successive: int) -> bool:
    """Return whether some set of `faults` members has a turn in every run of `successive` views."""
    members = len(weights)
    # Every weight is at least 1, so each live member leads at some time. One live member is enough if a single view
    # decides.
    if successive == 1 or faults == 0:
        return faults >= members
    if len(set(weights)) <= 1:
        # Round robin: f silent members cut the circle of leaders into at most f runs of live ones. In the worst case
        # all these runs have the same length.
        return -(-(members - faults) // faults) < successive
    order = weighted_order(weights)
    # A dictionary instead of a set: it has the same order on every replica.
    runs: dict[int, None] = {}
    for first in range(len(order)):
        run = 0
        for step in range(successive):
            # Modulo the length, because the schedule starts again after its last entry.
            run |= 1 << order[(first + step) % len(order)]
        runs[run] = None
    return _have_hitting_set(list(runs), faults)


def _have_hitting_set(runs: list[int], size: int) -> bool:
    """Return whether some `size` members may have a turn in each of these runs; a run is a bit mask of its leaders.

    The search is exponential, and every member runs it on its event loop. So it gives up after `_SEARCH_STEPS`, and
    the schedule then counts as unsafe.
    """
    candidates, steps = [0], 0  # bit masks of the members that are chosen so far
    while candidates:
        chosen = candidates.pop()
        left = [run for run in runs if not run & chosen]
        steps += len(runs)
        if not left or steps > _SEARCH_STEPS:
            return True
        # Runs without a common member need one silent member each: most schedules are settled here.
        disjoint = taken = 0
        for run in left:
            if not run & taken:
                disjoint, taken = disjoint + 1, taken | run
        if chosen.bit_count() + disjoint <= size:
            # One member of the smallest run must be in the set: try each of them.
            smallest = min(left, key=int.bit_count)
            candidates += [chosen | 1 << member for member in range(smallest.bit_length()) if smallest >> member & 1]
    return False


def schedule_of(weights: Sequence[int], first_turn: int = 0) -> LeaderSchedule:
    """Return the schedule for members with these weights, from a turn on. Raise ValueError for a bad weight."""
    if not all(1 <= weight <= MAX_WEIGHT for weight in weights):
        raise ValueError(f"a weight is not between 1 and {MAX_WEIGHT}")
    if len(set(weights)) <= 1 and not first_turn:
        return RoundRobin(len(weights))
    order = weighted_order(weights)
    skipped = first_turn % len(order)
    return WeightedRoundRobin(order[skipped:] + order[:skipped])
