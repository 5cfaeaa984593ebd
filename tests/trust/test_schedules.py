"""The production client in simulated groups whose members turn Byzantine after a reconfiguration."""

import pytest

from tests.trust.schedule import run_seed


@pytest.mark.quick("1", "16")
@pytest.mark.parametrize("seed", range(21))
def test_clients_accept_nothing_forged_or_stale(seed):
    problem, counts = run_seed(seed)
    assert problem is None
    assert all(counts[kind] for kind in ("results", "reads", "blocks", "row proofs"))
    assert counts["command proofs"] or seed != 1  # other schedules trim their logs too soon
