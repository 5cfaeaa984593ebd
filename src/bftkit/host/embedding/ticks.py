"""Align the timers of periodic tasks, because waking an idle process costs more than the tasks' own work."""

import anyio


def to_next_tick_s(period_s: float) -> float:
    """Return a delay of roughly `period_s` seconds that ends on a multiple of `period_s` on the event loop's clock."""
    now = anyio.current_time()
    return (round(now / period_s) + 1) * period_s - now if period_s else 0.0
