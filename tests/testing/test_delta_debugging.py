"""Reducing a failing input."""

import pytest

from bftkit.testing.delta_debugging import minimal


@pytest.mark.parametrize("needed", [[], [3], [0, 99], [17, 18, 60], list(range(10, 20))])
def test_what_is_not_needed_is_left_out(needed):
    tried = []

    def fails(items):
        tried.append(items)
        return set(needed) <= set(items)

    assert minimal(range(100), fails) == needed
    assert len(tried) < 300


def test_it_stops_when_it_may_not_go_on():
    left = iter(range(5))
    kept = minimal(range(100), lambda items: 50 in items, lambda: next(left, None) is not None)
    assert 50 in kept
    assert 1 < len(kept) < 100
