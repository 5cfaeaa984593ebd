"""Draw voting powers that expose wrong thresholds, and choose members by power."""

from collections.abc import Callable, Iterable, Sequence
from itertools import pairwise
from random import Random

from bftkit.core.bounds import MAX_POWER
from bftkit.core.ids import MemberIndex
from bftkit.core.quorum import FaultModel, Quorum

_TOTALS = (100, 101, 102, MAX_POWER)
"""Total powers: one for each remainder of a division by three, and one that floating point cannot divide exactly."""

SHAPES = ("at the fault limit", "many tiny", "at the quorum")
"""The distributions of power that `draw_powers` knows."""

Thresholds = Callable[[int | Sequence[int]], Quorum]
"""A function that computes a group's thresholds from its size or its powers, such as `EngineSpec.quorum`."""


def draw_powers(quorum_of: Thresholds, members: int, random: Random, shape: str | None = None) -> tuple[int, ...]:
    """Draw the powers of a group of at most 30 members, in one of the `SHAPES`.

    * *At the fault limit*: one member holds exactly the power that may be faulty, such as just under a third.
    * *Many tiny*: most members have power 1, and at most three share the rest.
    * *At the quorum*: some members together lack a quorum by 1, and another member has power 1.
    """
    total = random.choice(_TOTALS)
    thresholds = quorum_of([total])
    match shape or random.choice(SHAPES) if members > 2 else "":
        case "at the fault limit":
            powers = [thresholds.faults, *_split(total - thresholds.faults, members - 1, random)]
        case "many tiny":
            minority = Quorum.of(FaultModel.CRASH, members).max_faulty
            heavy = random.randint(1, min(3, minority))
            powers = [*_split(total - members + heavy, heavy, random), *[1] * (members - heavy)]
        case "at the quorum":
            below = random.randint(1, members - 2)
            rest = _split(total - thresholds.quorum, members - below - 1, random)
            powers = [*_split(thresholds.quorum - 1, below, random), 1, *rest]
        case _:
            powers = _split(total, members, random)
    random.shuffle(powers)
    return tuple(powers)


def draw_shared_powers(quorum_of: Thresholds, members: int, random: Random) -> tuple[int, ...]:
    """Draw powers with which no member is a quorum by itself, unless the group is too small to tolerate a fault."""
    while True:
        powers = draw_powers(quorum_of, members, random)
        if not quorum_of(members).max_faulty or max(powers) < quorum_of(powers).quorum:
            return powers


def _split(total: int, parts: int, random: Random) -> list[int]:
    """Divide a power into positive parts of similar size."""
    even = total // parts
    cuts = [part * even + random.randint(-(even // 4), even // 4) for part in range(1, parts)]
    return [end - start for start, end in pairwise([0, *cuts, total])]


def tolerated(quorum: Quorum, candidates: Iterable[MemberIndex]) -> list[MemberIndex]:
    """Choose faulty members: take each candidate in turn, unless that would exceed the tolerated power."""
    chosen: list[MemberIndex] = []
    for member in candidates:
        if quorum.tolerates([*chosen, member]):
            chosen.append(member)
    return sorted(chosen)


def draw_faulty(quorum: Quorum, random: Random) -> list[MemberIndex]:
    """Choose as many faulty members as the group tolerates: the heaviest first, the lightest first, or at random."""
    members = random.sample(range(quorum.members), quorum.members)
    direction = random.choice((-1, 0, 1))
    return tolerated(quorum, sorted(members, key=lambda member: direction * quorum.powers[member]))


def near_quorums(quorum: Quorum) -> list[list[MemberIndex]]:
    """Return the sets without a quorum that have the most members and the most power, in a small group."""
    sets = [members for members in _subsets(quorum) if not quorum.is_quorum(members)]
    most_members = max(sets, key=lambda members: (len(members), quorum.power_of(members)))
    most_power = max(sets, key=lambda members: (quorum.power_of(members), len(members)))
    return [most_members] if most_members == most_power else [most_members, most_power]


def bare_quorums(quorum: Quorum, including: Iterable[MemberIndex] = ()) -> list[list[MemberIndex]]:
    """Return the sets with the fewest members and the least power that remain after faults, in a small group."""
    required = set(including)
    sets = [each for each in _subsets(quorum) if required.issubset(each) and quorum.tolerates(quorum.others(each))]
    fewest_members = min(sets, key=lambda members: (len(members), quorum.power_of(members)))
    least_power = min(sets, key=lambda members: (quorum.power_of(members), len(members)))
    return [fewest_members] if fewest_members == least_power else [fewest_members, least_power]


def _subsets(quorum: Quorum) -> list[list[MemberIndex]]:
    members = range(quorum.members)
    return [[member for member in members if mask >> member & 1] for mask in range(1 << quorum.members)]
