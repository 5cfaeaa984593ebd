"""Reduce a failing input to the items that the failure needs.

See Zeller and Hildebrandt, "Simplifying and Isolating Failure-Inducing Input", TSE 2002.
"""

from collections.abc import Callable, Sequence
from typing import TypeVar

T = TypeVar("T")


def minimal(
    items: Sequence[T], fails: Callable[[Sequence[T]], bool], should_continue: Callable[[], bool] = lambda: True
) -> list[T]:
    """Return a subset of the items that still fails, and from which no single item can be removed.

    Parts are removed in order: halves, then quarters, down to single items, repeated while that helps. It may stop
    earlier if `should_continue` returns False.
    """
    kept = list(items)
    size = max(1, len(kept) // 2)
    while kept and should_continue():
        smaller = False
        start = 0
        while start < len(kept) and should_continue():
            candidate = kept[:start] + kept[start + size :]
            if fails(candidate):
                kept, smaller = candidate, True
            else:
                start += size
        if size == 1 and not smaller:
            break
        if size > 1:
            size = max(1, size >> 1)
    return kept
