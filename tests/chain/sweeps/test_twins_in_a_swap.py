"""Twins across a hot swap: one key runs twice, on both sides of every partition before and after the handoff."""

from itertools import product

import pytest

from bftkit.testing.engine_specs import spec_of
from bftkit.testing.simulator.engine_checks import EngineChecks
from bftkit.testing.simulator.world import ChainWorld, short_choice
from tests.chain.worlds import EXACT

TWIN, TIMEOUT_MS = 4, 400
SIDES = list(product((0, 1), repeat=3))
"""The side of each correct validator. The Byzantine key has an instance on each side."""


def run(old: str, new: str, byzantine: int, before: tuple[int, ...], after: tuple[int, ...]) -> None:
    """Request a swap under one partition, change the partition when the swap is final or overdue, and heal it."""
    world = ChainWorld(
        engine=old, profile=EXACT, twins=[byzantine], timeout_ms=TIMEOUT_MS, block_interval_ms=100, term_ms=10**7
    )
    checks, choice = world.checks, short_choice(spec_of(new))
    # Twins are outside Raft's fault model. It may order rivals, which halts nodes but must not fork the chain.
    checks.blames_fairly = is_live = "raft" not in (old, new)
    checks.engines = EngineChecks() if is_live else None
    for node in world.nodes:
        node.may_halt = not is_live

    def partition(correct: tuple[int, ...]) -> None:
        sides = [*correct[:byzantine], 0, *correct[byzantine:], 1]
        world.drops = lambda sender, receiver, message: sides[sender] != sides[receiver]
        for instance, side in enumerate(sides):  # so that the two sides propose different blocks
            world.nodes[instance].ledger.pool = [b"side %d, %d" % (side, world.now_ms + each) for each in range(9)]

    world.set_busy(is_busy=True)
    world.start()
    world.run(TIMEOUT_MS, lambda: checks.height > 0)
    for node in world.nodes:
        node.configure(choice)
    partition(before)
    world.run(3 * TIMEOUT_MS, lambda: checks.engine.name == new)
    partition(after)
    goal = checks.height + 2
    world.run(3 * TIMEOUT_MS, lambda: checks.height >= goal)
    world.drops = None
    if is_live:
        world.expect("the swap", lambda: checks.engine.name == new)
        world.expect_blocks(2)
    else:
        world.run(2 * TIMEOUT_MS, lambda: checks.height >= goal + 2)


def sweep(old: str, new: str, byzantine: int, scenarios) -> None:
    for before, after in scenarios:
        try:
            run(old, new, byzantine, before, after)
        except Exception as error:
            error.add_note(f"run{(old, new, byzantine, before, after)}")
            raise


@pytest.mark.full
@pytest.mark.parametrize("byzantine", range(4))
def test_a_validator_that_changes_sides_at_the_handoff_forks_nothing(byzantine):
    sweep("pbft", "hotstuff", byzantine, [((0, 0, 1), (0, 1, 1))])


@pytest.mark.slow
@pytest.mark.parametrize("byzantine", range(4))
@pytest.mark.parametrize(
    ("old", "new"), [("pbft", "hotstuff"), ("hotstuff", "pbft"), ("pbft", "raft"), ("raft", "pbft")]
)
def test_every_pair_of_partitions(old, new, byzantine):
    sweep(old, new, byzantine, product(SIDES[:4], SIDES))  # the other half only exchanges the twins
