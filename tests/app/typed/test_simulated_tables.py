"""An application on tables in the simulator, with state transfers, damaged databases and changes of the engine."""

from collections import Counter

import pytest
from msgspec.structs import replace

from bftkit.testing.faults.damage_map import Spare
from bftkit.testing.simulation import simulate
from tests.app.typed.registry import Registry
from tests.mutants.library.schedules import AWAY, CHANGING, POWER_CUTS

MEMBERS = {"pbft": 4, "hotstuff": 4, "raft": 3}

FAULTS = {
    "state transfers": replace(AWAY, duration_ms=1_000, crashes=1, clients=2, envelopes=20, think_ms=100),
    "damaged databases": replace(POWER_CUTS, duration_ms=400, power_cuts=1, rot=8, spare=Spare.COPY, clients=2),
    "swaps": replace(CHANGING, swaps=3, duration_ms=400, crashes=2, clients=2),
}
"""Profiles by what must happen in some of their runs."""


@pytest.mark.full
@pytest.mark.parametrize(
    ("engine", "wanted", "least"),
    [
        *zip(MEMBERS, FAULTS, [1, 1, 1], strict=True),
        *(pytest.param(engine, wanted, 3, marks=pytest.mark.slow) for engine in MEMBERS for wanted in FAULTS),
    ],
)
def test_tables_survive(engine, wanted, least):
    seen: Counter[str] = Counter()
    for seed in range(20 * least):
        outcome = simulate(Registry, seed=seed, faults=FAULTS[wanted], engine=engine, replicas=MEMBERS[engine])
        assert outcome.ok, (seed, outcome.violations)
        assert outcome.changed_state
        seen.update(outcome.counters, swaps=outcome.swaps)
        if seen[wanted] >= least:
            return
    pytest.fail(f"only {seen[wanted]} {wanted}")


@pytest.mark.full
@pytest.mark.parametrize("engine", MEMBERS)
@pytest.mark.parametrize("seed", [0, *(pytest.param(seed, marks=pytest.mark.slow) for seed in range(1, 4))])
@pytest.mark.quick("0-raft")
def test_tables_survive_drawn_faults(engine, seed):
    assert simulate(Registry, seed=seed, engine=engine, replicas=MEMBERS[engine]).violations == ()
