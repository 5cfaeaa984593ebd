"""What the scripted attacks on progress share. Timeouts and terms are the defaults, and all times are virtual."""

from collections import Counter
from functools import partial

import pytest

from bftkit.testing.simulator.clock import BEGINNING_MS
from bftkit.testing.simulator.node import ChainNode
from bftkit.testing.simulator.world import ChainWorld

MINUTES_MS = 150_000
"""How long a lasting fault lasts."""

byzantine_engines = pytest.mark.parametrize("engine", ["pbft", "hotstuff"])


def leader_of(world: ChainWorld) -> int:
    """Return the node that most validators take for the leader."""
    leaders = Counter(node.machine.ordering.leader for node in world.correct if node.machine.ordering)
    return world.keys.index(leaders.most_common(1)[0][0])


def others(world: ChainWorld) -> list[ChainNode]:
    """List the nodes but the leader."""
    leader = leader_of(world)
    return [node for node in world.nodes if node.instance != leader]


def suspicions(world: ChainWorld) -> int:
    """Return how often a correct validator has suspected a correct one."""
    counts = [node.machine.watchdog.suspected for node in world.correct]
    return sum(count for each in counts for key, count in each.items() if key not in world.checks.byzantine)


def move_price(world: ChainWorld, *nodes: ChainNode) -> None:
    """Let some applications, or all, refuse every block that has been built until now."""
    moved_ms = BEGINNING_MS + world.now_ms
    for node in nodes or world.nodes:
        node.ledger.accepts = lambda block: block.time_ms > moved_ms


def disagree(world: ChainWorld) -> None:
    """Let each application accept only its own blocks."""
    for node in world.nodes:
        node.ledger.accepts = partial(lambda key, block: block.proposer == key, node.key)
