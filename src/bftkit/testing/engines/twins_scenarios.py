"""Enumerate Twins scenarios, which specify a leader and a network partition for each view.

Instances 0 to n - 1 are the members. The first `twins` members are faulty: each has a second instance with the same
key, numbered n, n + 1, ... (Bano et al., "Twins: BFT Systems Made Robust", OPODIS 2021). The honest members are
interchangeable, so of the scenarios that differ only in their numbers, only the lexicographically first one is used.
Each remaining scenario can be computed from its number, so a search can be split, continued or shuffled.
"""

from bisect import bisect_right
from hashlib import blake2b
from itertools import accumulate, permutations, product
from typing import NamedTuple

import msgspec

from bftkit.core.ids import ReplicaIndex

VOTES, PROPOSALS, VIEW_CHANGES = "votes", "proposals", "view changes"

LOSSES = ("", VOTES, PROPOSALS, VIEW_CHANGES)
"""The message kinds that a view may drop, where the empty string means no loss."""

MAX_HONEST = 6
"""Maximum number of honest members in a scenario.

The limit is low because enumerating the scenarios computes every permutation of these members.
"""

_SHUFFLE_ROUNDS = 4


class View(msgspec.Struct, frozen=True):
    """The leader and the faults for one view of a Twins scenario."""

    leader: ReplicaIndex
    blocks: tuple[int, ...]
    """The side of the network partition that each instance is on.

    Messages are delivered only between instances on the same side.
    """
    lost: str = ""
    """The kind of messages that are lost, from `LOSSES`."""
    at: int | None = None
    """The instance at which the `lost` messages are dropped, or None for all instances."""
    restart: int | None = None
    """The instance that crashes and restarts during the view, if any.

    If the instance is a twin, it restarts without its state.
    """

    def delivers(self, sender: int, receiver: int, kind: str, *, has_ended: bool) -> bool:
        """Return whether a message is delivered.

        Once the view has ended, view changes reach every instance.
        """
        is_lost = kind == self.lost and self.at in (None, receiver)
        return (has_ended and kind == VIEW_CHANGES) or (not is_lost and self.blocks[sender] == self.blocks[receiver])


class TwinsScenario(msgspec.Struct, frozen=True):
    """A Twins scenario, given as a sequence of views.

    Raises:
        ValueError: The group size or any view is invalid.
    """

    members: int
    twins: int
    views: tuple[View, ...]

    def __post_init__(self) -> None:
        if self.members < 1:
            raise ValueError(f"members must be at least 1, got {self.members}")
        if not 0 <= self.twins <= self.members:
            raise ValueError(f"twins must be between 0 and {self.members}, got {self.twins}")
        for number, view in enumerate(self.views):
            if not 0 <= view.leader < self.members:
                raise ValueError(f"invalid leader in view {number}: {view.leader}; expected 0 to {self.members - 1}")
            if len(view.blocks) != self.instances:
                raise ValueError(
                    f"invalid `blocks` in view {number}: expected {self.instances} entries, one per instance, "
                    f"got {len(view.blocks)}"
                )
            if view.lost not in LOSSES:
                raise ValueError(f"unknown message kind in view {number}: {view.lost!r}; expected one of {LOSSES}")
            if any(one is not None and not 0 <= one < self.instances for one in (view.at, view.restart)):
                raise ValueError(
                    f"instance out of range in view {number}: at={view.at}, restart={view.restart}; "
                    f"expected 0 to {self.instances - 1}"
                )
            if view.at is not None and not view.lost:
                raise ValueError(
                    f"invalid view {number}: at={view.at} requires a message kind; set `lost` or remove `at`"
                )

    @property
    def instances(self) -> int:
        """Return the number of engine instances."""
        return self.members + self.twins

    @property
    def identity(self) -> tuple[ReplicaIndex, ...]:
        """Return the member index of each instance."""
        return (*range(self.members), *range(self.twins))

    def is_twin(self, instance: int) -> bool:
        """Return whether an instance shares its key with another instance."""
        return instance < self.twins or instance >= self.members


# --- All scenarios of one size --------------------------------------------------------------------------------------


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

    A view combines a partition of the instances into at most two blocks, a leader, what may be lost (with `aimed` also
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
        self.members = members
        self.twins = twins
        self.views = views
        instances = members + twins
        # The numbers of the blocks mean nothing, so the first instance is always in block 0.
        blocks = list(product((0, 1), repeat=instances - 1))
        one_or_none = (None, *range(instances))
        lost = [(kind, at) for kind in losses for at in (one_or_none if kind and aimed else (None,))]
        restarted = one_or_none if restarts else (None,)
        self._choices = [
            View(leader, (0, *rest), kind, at, restart)
            for rest, leader, (kind, at), restart in product(blocks, range(members), lost, restarted)
        ]
        TwinsScenario(members, twins, tuple(self._choices))  # raises ValueError if a view is invalid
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
            tables.append([numbers[_renamed(view, to)] for view in self._choices])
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
        return TwinsScenario(self.members, self.twins, tuple(views))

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


def _renamed(view: View, to: tuple[int, ...]) -> View:
    """Return a copy of a view in which instance `i` is renumbered to `to[i]`."""
    blocks = [0] * len(to)
    for instance, block in enumerate(view.blocks):
        blocks[to[instance]] = block
    at, restart = (None if one is None else to[one] for one in (view.at, view.restart))
    # Exchange the blocks if necessary, so that the first instance is in block 0 again.
    return View(to[view.leader], tuple(block ^ blocks[0] for block in blocks), view.lost, at, restart)


# --- As text --------------------------------------------------------------------------------------------------------


def instance_name(scenario: TwinsScenario, instance: int) -> str:
    """Return an instance's display name, such as `n0`, or `n0'` for the second twin."""
    return f"n{instance}" if instance < scenario.members else f"n{instance - scenario.members}'"


def scenario_text(scenario: TwinsScenario) -> str:
    """Format a scenario as text that `parse_scenario` can read."""
    lines = [f"members {scenario.members}", f"twins {scenario.twins}"]
    for view in scenario.views:
        parts = []
        for block in sorted(set(view.blocks)):
            names = [instance_name(scenario, one) for one, place in enumerate(view.blocks) if place == block]
            parts.append(" ".join(names))
        line = f"leader n{view.leader}, blocks {' | '.join(parts)}"
        if view.lost:
            line += f", lost {view.lost}"
        if view.at is not None:
            line += f" at {instance_name(scenario, view.at)}"
        if view.restart is not None:
            line += f", restart {instance_name(scenario, view.restart)}"
        lines.append(line)
    return "\n".join(lines) + "\n"


def parse_scenario(text: str) -> TwinsScenario:
    """Parse the output of `scenario_text`, ignoring lines that start with `#`.

    Raises:
        ValueError: The text is not a valid scenario.
    """
    lines = [line.strip() for line in text.splitlines()]
    lines = [line for line in lines if line and not line.startswith("#")]
    sizes: dict[str, int] = {}
    while lines and lines[0].partition(" ")[0] in ("members", "twins"):
        word, _, number = lines.pop(0).partition(" ")
        sizes[word] = int(number)
    if set(sizes) != {"members", "twins"}:
        raise ValueError("a scenario must begin with the lines `members N` and `twins N`")
    empty = TwinsScenario(sizes["members"], sizes["twins"], ())
    places = {instance_name(empty, instance): instance for instance in range(empty.instances)}
    return msgspec.structs.replace(empty, views=tuple(_parse_view(line, places) for line in lines))


def _parse_view(line: str, places: dict[str, int]) -> View:
    words: dict[str, str] = {}
    for part in line.split(", "):
        word, _, rest = part.partition(" ")
        if word not in ("leader", "blocks", "lost", "restart") or word in words:
            raise ValueError(
                f"invalid view {line!r}: expected 'leader n0, blocks n0 n1 | n2 ...[, lost KIND [at n1]][, restart n2]'"
            )
        words[word] = rest
    if not {"leader", "blocks"} <= set(words):
        raise ValueError(
            f"incomplete view {line!r}: expected a leader and blocks, as in 'leader n0, blocks n0 n1 | n2 n3'"
        )
    blocks: dict[int, int] = {}
    for number, names in enumerate(words["blocks"].split("|")):
        for name in names.split():
            if blocks.setdefault(_place(name, places), number) != number:
                raise ValueError(f"duplicate instance {name} in {line!r}: list each instance in only one block")
    if len(blocks) != len(places):
        raise ValueError(f"incomplete partition in {line!r}: assign each of {', '.join(places)} to a block")
    ordered = tuple(blocks[instance] for instance in range(len(places)))
    lost, _, where = words.get("lost", "").partition(" at ")
    at = _place(where, places) if where else None
    restart = _place(words["restart"], places) if "restart" in words else None
    return View(_place(words["leader"], places), ordered, lost, at, restart)


def _place(name: str, places: dict[str, int]) -> int:
    if name not in places:
        raise ValueError(f"unknown instance {name!r}: choose from {', '.join(places)}")
    return places[name]
