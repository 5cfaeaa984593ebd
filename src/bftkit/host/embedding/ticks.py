"""Let periodic tasks wake up together: a wakeup of an idle process costs more than the work that follows it."""

import anyio


def to_next_tick_s(period_s: float) -> float:
    """Return the seconds until the multiple of a period, by the event loop's clock, that is nearest to one period."""
    now = anyio.current_time()
    return (round(now / period_s) + 1) * period_s - now if period_s else 0.0
