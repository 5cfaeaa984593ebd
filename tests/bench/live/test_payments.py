"""The load of the demonstration notices what it promises to notice."""

import pytest

from bftkit.bench.live.payments import PaymentLoad


@pytest.mark.parametrize(
    ("results", "lost", "duplicated"), [((1, 2, 3), 0, 0), ((1, 2, 2, 3), 1, 0), ((1, 4, 5), 0, 2), ((2,), 0, 1)]
)
def test_a_gap_in_the_results_is_a_duplicate_and_a_repeat_is_a_loss(results, lost, duplicated):
    load = PaymentLoad()
    for result in results:
        load.note("ada", result)
    assert (load.committed, load.lost, load.duplicated) == (len(results), lost, duplicated)
