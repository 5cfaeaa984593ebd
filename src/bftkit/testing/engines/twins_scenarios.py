"""Enumerate Twins scenarios, which have a leader and the adversary's moves, such as a partition, for each view.

Instances 0 to n - 1 are the members. The first `twins` members are faulty: each has a second instance with the same
key, numbered n, n + 1, ... (Bano et al., "Twins: BFT Systems Made Robust", OPODIS 2021). The honest members are
interchangeable, so of the scenarios that differ only in their numbers, only the lexicographically first one is used.
Each remaining scenario can be computed from its number, so a search can be split, continued or shuffled.
"""

import re
from bisect import bisect_right
from collections.abc import Iterator
from hashlib import blake2b
from itertools import accumulate, compress, permutations, product
from typing import NamedTuple

import msgspec

from bftkit.core.ids import MemberIndex
from bftkit.testing.adversary.moves import Move, Tactic, parse_move
from bftkit.testing.adversary.phases import ALL, SORTS, Phase
from bftkit.testing.failure import BEGIN_OF_TRACE

END = "end"
"""The kind of the phase in which a view of a scenario ends."""

LOSSES = ("", *SORTS)
"""The message kinds that a view may drop, where the empty string means no loss."""

MAX_HONEST = 6
"""Maximum number of honest members in a scenario.

The limit is low because enumerating the scenarios computes every permutation of these members.
"""

_SHUFFLE_ROUNDS = 4


class TwinsScenario(msgspec.Struct, frozen=True):
    """The leaders and the adversary's moves for some views, which are counted from 0.

    The string form has a line for the group, and one for each move, as in a scenario of the conformance kit.

    Raises:
        ValueError: The group size, a leader or a move is invalid.
    """

    members: int
    twins: int
    leaders: tuple[MemberIndex, ...]
    """The leader of each view."""
    moves: tuple[Move, ...] = ()
    """Moves that span a view, and restarts at the `END` of a view. A twin restarts without its state."""

    def __post_init__(self) -> None:
        if self.members < 1:
            raise ValueError(f"members must be at least 1, got {self.members}")
        if not 0 <= self.twins <= self.members:
            raise ValueError(f"twins must be between 0 and {self.members}, got {self.twins}")
        if not self.leaders or not all(0 <= leader < self.members for leader in self.leaders):
            raise ValueError(f"invalid leaders {self.leaders}: expected one from 0 to {self.members - 1} for each view")
        for move in self.moves:
            if not move.spans and (move.phase, move.tactic) != (Phase(END, move.phase.view), Tactic.RESTART):
                raise ValueError(f"invalid move `{move}`: expected a phase that spans a view, or `on end vN restart`")
            if move.phase.view >= len(self.leaders):
                raise ValueError(f"invalid move `{move}`: the scenario has {len(self.leaders)} views")

    def __str__(self) -> str:
        group = f"cluster {self.members} twins={self.twins} first_leaders={','.join(map(str, self.leaders))}"
        return "\n".join([group, *map(str, self.moves), ""])

    @property
    def instances(self) -> int:
        """Return the number of engine instances."""
        return self.members + self.twins

    @property
    def identity(self) -> tuple[MemberIndex, ...]:
        """Return the member index of each instance."""
        return (*range(self.members), *range(self.twins))

    def is_twin(self, instance: int) -> bool:
        """Return whether an instance shares its key with another instance."""
        return instance < self.twins or instance >= self.members


def parse_scenario(text: str) -> TwinsScenario:
    """Parse the string form of a scenario, ignoring lines that start with `#`, and the trace of a report.

    Raises:
        ValueError: The text is not a valid scenario.
    """
    text = text.partition(f"\n{BEGIN_OF_TRACE}\n")[0]
    first, *lines = [line for line in map(str.strip, text.splitlines()) if line and not line.startswith("#")] or [""]
    found = re.fullmatch(r"cluster (\d+) twins=(\d+) first_leaders=(\d+(?:,\d+)*)", first)
    if found is None:
        raise ValueError("a scenario must begin with a line such as `cluster 4 twins=1 first_leaders=0,3,1`")
    members, twins, moves = int(found[1]), int(found[2]), []
    for line in lines:
        try:
            moves.append(parse_move(line, members + twins))
        except ValueError as error:
            raise ValueError(f"{line}: {error}") from None
    return TwinsScenario(members, twins, tuple(map(int, found[3].split(","))), tuple(moves))


# --- All scenarios of one size --------------------------------------------------------------------------------------


class _View(NamedTuple):
    """The choices for one view."""

    leader: MemberIndex
    sides: tuple[int, ...]
    """The side of the partition that each instance is on. The first instance is on side 0."""
    lost: str
    """The kind of messages that are lost, from `LOSSES`."""
    at: int | None
    """The instance from which the `lost` messages are withheld, or None for all instances."""
    restart: int | None

    def moves(self, view: int) -> Iterator[Move]:
        """Yield the moves for these choices."""
        instances = tuple(range(len(self.sides)))
        if any(self.sides):
            yield Move(Phase(ALL, view), Tactic.PARTITION, tuple(compress(instances, self.sides)))
        if self.lost:
            yield Move(Phase(self.lost, view), Tactic.WITHHOLD, instances if self.at is None else (self.at,))
        if self.restart is not None:
            yield Move(Phase(END, view), Tactic.RESTART, (self.restart,))

    def renamed(self, to: tuple[int, ...]) -> _View:
        """Return a copy in which instance `i` is renumbered to `to[i]`."""
        sides = [side for _, side in sorted(zip(to, self.sides, strict=True))]
        at, restart = (None if one is None else to[one] for one in (self.at, self.restart))
        return _View(to[self.leader], tuple(side ^ sides[0] for side in sides), self.lost, at, restart)


class _Branches(NamedTuple):
    """The possible next views of a canonical scenario."""

    choices: list[int]
    """The smallest view index in each orbit under the remaining permutations, in ascending order."""
    totals: list[int]
    """Cumulative number of scenarios up to and including each choice."""
    left: list[tuple[int, ...]]
    """For each choice, the permutations that leave it unchanged."""


class ScenarioSpace:
    """The set of all scenarios of a given length, up to permutations of the honest members.

    A view combines a partition of the instances into at most two sides, a leader, what may be lost (with `aimed` also
    at one instance), and which instance may restart. In a canonical scenario, each view is the smallest of its orbit
    under the permutations that keep all earlier views; Burnside's lemma counts the continuations. So a scenario is
    found from its number view by view, like a word in a dictionary.
    """

    def __init__(
        self,
        members: int,
        twins: int,
        views: int,
        *,
        losses: tuple[str, ...] = ("",),
        aimed: bool = False,
        restarts: bool = False,
    ) -> None:
        if members - twins > MAX_HONEST:
            raise ValueError(f"at most {MAX_HONEST} honest members are supported, not {members - twins}")
        if views < 1 or not losses:
            raise ValueError(
                f"a scenario needs at least one view, not {views}"
                if views < 1
                else '`losses` needs at least one entry: pass ("",) for no message loss'
            )
        if unknown := [kind for kind in losses if kind not in LOSSES]:
            raise ValueError(f"unknown message kind {unknown[0]!r}; expected one of {LOSSES}")
        TwinsScenario(members, twins, (0,))  # raises ValueError if the group is invalid
        self.members = members
        self.twins = twins
        self.views = views
        instances = members + twins
        sides = list(product((0, 1), repeat=instances - 1))
        one_or_none = (None, *range(instances))
        lost = [(kind, at) for kind in losses for at in (one_or_none if kind and aimed else (None,))]
        restarted = one_or_none if restarts else (None,)
        self._choices = [
            _View(leader, (0, *rest), kind, at, restart)
            for rest, leader, (kind, at), restart in product(sides, range(members), lost, restarted)
        ]
        self._images = self._permuted()
        self._fixed = [sum(image == number for number, image in enumerate(images)) for images in self._images]
        self._known: dict[tuple[tuple[int, ...], int], _Branches] = {}
        self._all = tuple(range(len(self._images)))
        self.size: int = self._count(self._all, views)
        """The number of scenarios."""

    def _permuted(self) -> list[list[int]]:
        """Return a table for each permutation of the honest members that maps view indices to permuted view indices."""
        numbers = {view: number for number, view in enumerate(self._choices)}
        tables = []
        for moved in permutations(range(self.twins, self.members)):
            to = (*range(self.twins), *moved, *range(self.members, self.members + self.twins))
            tables.append([numbers[view.renamed(to)] for view in self._choices])
        return tables

    def _count(self, group: tuple[int, ...], views: int) -> int:
        """Count the orbits of sequences of views under a group of permutations, by Burnside's lemma."""
        fixed: int = sum(self._fixed[one] ** views for one in group)
        return fixed // len(group)

    def _branches(self, group: tuple[int, ...], views: int) -> _Branches:
        known = self._known.get((group, views))
        if known is None:
            choices, counts, left = [], [], []
            for number in range(len(self._choices)):
                images = [self._images[one][number] for one in group]
                if min(images) == number:
                    kept = tuple(one for one, image in zip(group, images, strict=True) if image == number)
                    choices.append(number)
                    counts.append(self._count(kept, views - 1))
                    left.append(kept)
            known = self._known[(group, views)] = _Branches(choices, list(accumulate(counts)), left)
        return known

    def scenario(self, index: int) -> TwinsScenario:
        """Return the scenario at a zero-based index.

        Raises:
            IndexError: The index is out of range.
        """
        if not 0 <= index < self.size:
            raise IndexError(f"scenario index must be between 0 and {self.size - 1}, got {index}")
        group, views = self._all, []
        for left in range(self.views, 0, -1):
            branches = self._branches(group, left)
            place = bisect_right(branches.totals, index)
            index -= branches.totals[place - 1] if place else 0
            views.append(self._choices[branches.choices[place]])
            group = branches.left[place]
        moves = (move for number, view in enumerate(views) for move in view.moves(number))
        return TwinsScenario(self.members, self.twins, tuple(view.leader for view in views), tuple(moves))

    def shuffled(self, index: int, seed: int) -> int:
        """Map a position to a scenario index, using a pseudorandom permutation determined by `seed`."""
        half = max(1, ((self.size - 1).bit_length() + 1) // 2)
        mask = (1 << half) - 1
        # A Feistel network permutes a range whose size is a power of four. Repeat it until the result is in our range.
        while True:
            left, right = index >> half, index & mask
            for turn in range(_SHUFFLE_ROUNDS):
                drawn = blake2b(b"%d %d %d" % (seed, turn, right), digest_size=16).digest()
                left, right = right, left ^ (int.from_bytes(drawn, "big") & mask)
            index = left << half | right
            if index < self.size:
                return index
