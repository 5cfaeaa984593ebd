"""Choose the machines and the leader of each group in a sharded cluster.

All functions are pure. The goals, in priority order, are to spread each group over as many failure domains as possible,
to balance the number of groups per machine, and to minimise moves. See decision 0082.
"""

from collections import Counter
from collections.abc import Callable, Collection, Iterable, Mapping, Sequence
from heapq import heappop, heappush
from itertools import zip_longest

import msgspec

Domains = Mapping[str, str]
"""The failure domain of each available machine.

An empty string means that the machine is its own domain.
"""


class Placement(msgspec.Struct, frozen=True):
    """The current placement and target size of one group."""

    size: int
    """The target number of members."""
    members: tuple[str, ...] = ()
    learners: tuple[str, ...] = ()
    """The machines that the group is moving to.

    Placement keeps these machines in preference to the current members.
    """


class GroupMove(msgspec.Struct, frozen=True):
    """A single membership change in a group."""

    group: int
    old: str
    """The machine that leaves the group, or an empty string if the group grows."""
    new: str
    """The machine that joins the group, or an empty string if the group shrinks."""


def place_groups(
    groups: Sequence[Placement],
    domains: Domains,
    only: int | None = None,
    down: Collection[str] = (),
    *,
    domains_first: bool = False,
) -> list[tuple[str, ...]]:
    """Return the target members of each group.

    If `only` is given, all other groups remain unchanged. No group may be larger than the number of machines. A machine
    in `down` gets an additional group only as a last resort or, with `domains_first`, to avoid crowding a domain.
    """
    domain = {name: given or f"/{name}" for name, given in domains.items()}
    before = [each.members + each.learners for each in groups]
    placed = [[name for name in names if name in domain] for names in before]
    if only is not None:
        _complete(placed[only], groups[only], placed, domain, down, domains_first)
        return [tuple(sorted(placed[only])) if group == only else each.members for group, each in enumerate(groups)]
    for names, seats in zip(placed, groups, strict=True):
        _complete(names, seats, placed, domain, down, domains_first)

    def targets(group: int, old: str) -> Iterable[str]:
        others = Counter(domain[name] for name in placed[group] if name != old)
        return (name for name in domain if name not in down and others[domain[name]] <= others[domain[old]])

    _balance(placed, before, list(domain), targets)
    return [tuple(sorted(names)) for names in placed]


def _complete(
    names: list[str],
    seats: Placement,
    placed: Sequence[list[str]],
    domain: Domains,
    down: Collection[str],
    domains_first: bool,
) -> None:
    """Grow or shrink one group to its target size, and spread its members over the failure domains."""
    load = Counter(name for group in placed for name in group)
    while True:
        crowd = Counter(domain[name] for name in names)
        # Prefer machines that share few groups, so that a failed machine's load spreads over many others.
        shared = Counter(name for group in placed for own in names if own in group for name in group)
        free = [(crowd[domain[name]], load[name], shared[name], name) for name in domain if name not in names]
        if domains_first and free:
            fewest = min(free)[0]
            free = [each for each in free if each[0] == fewest]
        running = [each for each in free if each[-1] not in down]
        held = [(crowd[domain[name]], name not in seats.learners, load[name], name) for name in names]
        if len(names) < seats.size:
            names.append(min(running or free)[-1])
        elif len(names) > seats.size or (running and max(held)[0] > min(running)[0] + 1):
            names.remove(max(held)[-1])
        else:
            return


def choose_leaders(groups: Sequence[Sequence[str]], present: Sequence[str] = ()) -> list[str]:
    """Choose each group's leader, balancing leaders across machines with few changes from `present`."""
    before = [(name,) for name in present or [""] * len(groups)]
    chosen = [[name for name in own if name in members] for own, members in zip(before, groups, strict=True)]
    for own, members in zip(chosen, groups, strict=True):
        if not own:
            own.append(min(members, key=lambda name: chosen.count([name])))
    _balance(chosen, before, sorted({name for members in groups for name in members}), lambda group, _: groups[group])
    return [own[0] for own in chosen]


_Targets = Callable[[int, str], Iterable[str]]
"""A function that returns the machines that may replace a given machine in a given group."""


def _balance(
    placed: list[list[str]], before: Sequence[Collection[str]], machines: list[str], targets: _Targets
) -> None:
    """Balance the number of groups per machine by applying augmenting paths until none remains."""
    while path := _augmenting_path(placed, before, machines, targets):
        for group, old, new in path:
            placed[group][placed[group].index(old)] = new


def _augmenting_path(
    placed: list[list[str]], before: Sequence[Collection[str]], machines: list[str], targets: _Targets
) -> tuple[tuple[int, str, str], ...]:
    """Find a chain of moves from a heavily loaded machine to a machine with at least two fewer groups.

    Uses Dijkstra's algorithm, starting from the highest load. Reassigning an already moved replica costs nothing.
    """
    held = {name: [group for group, names in enumerate(placed) if name in names] for name in machines}
    for load in sorted({len(groups) for groups in held.values()}, reverse=True):
        paths: dict[str, tuple[tuple[int, str, str], ...]] = {name: () for name in machines if len(held[name]) == load}
        costs = dict.fromkeys(paths, (0, 0))
        queue = sorted((cost, name) for name, cost in costs.items())
        while queue:
            (moves, length), old = heappop(queue)
            for group in held[old]:
                # Break ties by length: a shortest path never has two conflicting moves of the same group.
                cost = moves + (old in before[group]), length + 1
                for new in targets(group, old):
                    if new not in placed[group] and (new not in costs or cost < costs[new]):
                        costs[new], paths[new] = cost, (*paths[old], (group, old, new))
                        heappush(queue, (cost, new))
        least, _, emptiest = min((len(held[name]), cost, name) for name, cost in costs.items())
        if least < load - 1:
            return paths[emptiest]
    return ()


def moves_to(group: int, seats: Placement, members: Collection[str], domains: Domains) -> list[GroupMove]:
    """Return the moves that leave a group with exactly `members` and no learners."""
    moves = [GroupMove(group, name, "") for name in seats.learners if name not in members]
    # A machine that leaves the cluster goes first: it may be down.
    going = sorted((name for name in seats.members if name not in members), key=lambda name: name in domains)
    coming = sorted(
        (name for name in members if name not in seats.members), key=lambda name: name not in seats.learners
    )
    # Pair moves within a failure domain, so that no intermediate step overloads that domain.
    within = []
    for new in list(coming):
        if old := next((name for name in going if domains.get(name) and domains[name] == domains.get(new)), ""):
            going.remove(old)
            coming.remove(new)
            within.append((old, new))
    return moves + [GroupMove(group, old, new) for old, new in (*zip_longest(going, coming, fillvalue=""), *within)]
