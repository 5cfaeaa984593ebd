"""Draw attacks with Hypothesis, and play them."""

from random import Random

import hypothesis
from hypothesis import strategies as st

from tests.hostile import nodes, simulated
from tests.hostile.moves import Move, moves
from tests.hostile.record import Record

MOVES = 1_000
"""Moves of one attack."""


def draw(strategy: st.SearchStrategy[Move], seed: int, count: int) -> list[Move]:
    """Return the moves of a seed. They are drawn in advance: one cluster takes them all, and its start is expensive."""
    drawn: list[Move] = []
    random = Random(seed)

    @hypothesis.settings(database=None, deadline=None)
    @hypothesis.given(strategy)
    def collect(move: Move) -> None:
        drawn.append(move)

    # Hypothesis's own search repeats each example with small changes, and so reaches fewer types in one attack.
    while len(drawn) < count:
        collect.hypothesis.fuzz_one_input(random.randbytes(256))
    return drawn


def attack(target: str, seed: int, record: Record, count: int = MOVES) -> None:
    """Play the attack of a seed on the simulated cluster of an engine, or on real nodes."""
    if target == "nodes":
        nodes.attack(seed, draw(moves(nodes.ROUTES), seed, count), record)
        return
    setting = list(simulated.SETTINGS)[seed % len(simulated.SETTINGS)]
    simulated.attack(
        simulated.Scenario(target, seed, setting), draw(moves(simulated.routes_of(target)), seed, count), record
    )
