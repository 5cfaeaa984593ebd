"""Timers that are forgotten: the library, broken on purpose.

Without a timer, the work continues only when another input arrives.
"""

from collections.abc import Callable
from datetime import UTC, datetime
from typing import Any

import msgspec

from bftkit.host.clock import SystemClock
from bftkit.replication.replica.sync.timers import PROGRESS_TIMER, SYNC_TIMER
from tests.mutants.library.schedules import AWAY, BUSY, SPLIT
from tests.mutants.runner import DirectCheck, Mutant, Schedules, doing_nothing, rewriting


def _without(timer: str) -> Callable[[Any], Any]:
    """Make an `arm` that forgets one timer."""

    def make(original: Any) -> Any:
        return lambda context, name, delay_ms: None if name == timer else original(context, name, delay_ms)

    return make


class _ClockThatIsSet(SystemClock):
    """A machine whose date was wrong and is corrected."""

    date = datetime(1999, 1, 1, tzinfo=UTC)

    def wall_time(self) -> datetime:
        return self.date


def _check_timers_after_the_date_was_set() -> str | None:
    """Timers and leases do not change when the date of the machine is set."""
    clock = _ClockThatIsSet()
    before = clock.now_ms()
    clock.date = datetime(2026, 1, 1, tzinfo=UTC)
    passed_ms = clock.now_ms() - before
    return None if passed_ms < 3_600_000 else f"{passed_ms // 3_600_000} hours pass at once"


MUTANTS = (
    Mutant(
        "timers: time is that of the wall clock",
        "Timers, timeouts and leases count by the time of day, which may be set (Raft §6.4.1).",
        "bftkit.host.clock:SystemClock.now_ms",
        lambda original: lambda self: round(self.wall_time().timestamp() * 1_000),
        (DirectCheck(_check_timers_after_the_date_was_set),),
    ),
    Mutant(
        "timers: missing bodies are asked for twice",
        "The timer that asks for missing bodies again is not set again.",
        "bftkit.replication.replica.batching.dissemination:Dissemination.on_fetch_timeout",
        rewriting("self._arm()", "pass"),
        (Schedules(profile=SPLIT, first=12), Schedules(profile="network")),
    ),
    Mutant(
        "timers: no second source is asked",
        "The timer that looks whether a state or decisions have come is never set.",
        "bftkit.replication.replica.sync.timers:arm",
        _without(SYNC_TIMER),
        (Schedules(profile=AWAY), Schedules(profile="crash")),
    ),
    Mutant(
        "timers: checkpoint votes are said once",
        "The timer that repeats what is not stable is never set.",
        "bftkit.replication.replica.sync.timers:arm",
        _without(PROGRESS_TIMER),
        (Schedules(profile=BUSY),),
    ),
    Mutant(
        "timers: a small batch has no timeout",
        "A batch that waits for more requests closes even if none arrive.",
        "bftkit.replication.replica.batching.dissemination:Dissemination.close_batches",
        rewriting("self._context.arm(BATCH_TIMER, due - now)", "pass"),
        (Schedules(profile=BUSY),),
    ),
    Mutant(
        "timers: batches are made only on other inputs",
        "Requests wait for others until the batch is full, though nothing of this member is on its way.",
        "bftkit.replication.replica.batching.dissemination:Dissemination.close_batches",
        doing_nothing,
        (Schedules(profile=msgspec.structs.replace(BUSY, clients=1)),),
    ),
)
"""All of them."""
