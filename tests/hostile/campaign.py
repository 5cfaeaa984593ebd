"""Draw the moves of an attack with Hypothesis."""

from random import Random

import hypothesis
from hypothesis import strategies as st

from tests.hostile.moves import Move


def draw(strategy: st.SearchStrategy[Move], seed: int, count: int) -> list[Move]:
    """Return the moves of a seed. They are drawn in advance: one chain takes them all, and its start is expensive."""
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
