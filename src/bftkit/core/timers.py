"""The timer table that the bundled engines share.

Each engine computes its own deadlines.
"""

from collections.abc import Callable, Mapping
from dataclasses import dataclass, field
from typing import Any

from bftkit.core.inputs import TimerFired
from bftkit.core.outputs import CancelTimer, EngineOutput, SetTimer

Handler = Callable[[Any, Any], list[EngineOutput]]
"""A function that takes an engine's state and one input, and returns the resulting outputs."""


@dataclass(slots=True, kw_only=True)
class TimerState:
    """Base class for an engine's state, with the fields that timers depend on."""

    now: int = 0
    """Time of the input being handled, in milliseconds."""
    armed: dict[str, int] = field(default_factory=dict)
    """Expiry time of each running timer, in milliseconds, excluding jitter."""


def set_timer(state: TimerState, out: list[EngineOutput], timer: str, delay_ms: int, jitter_ms: int = 0) -> None:
    """Start or restart a timer, with a delay of at least one millisecond."""
    delay_ms = max(1, delay_ms)
    state.armed[timer] = state.now + delay_ms
    out.append(SetTimer(timer, delay_ms, jitter_ms))


def cancel_timer(state: TimerState, out: list[EngineOutput], timer: str) -> None:
    """Cancel a timer if it is running."""
    if state.armed.pop(timer, None) is not None:
        out.append(CancelTimer(timer))


def dispatch_timer(handlers: Mapping[str, Handler], state: TimerState, event: TimerFired) -> list[EngineOutput]:
    """Call the handler of an expired timer, unless the timer was cancelled."""
    if state.armed.pop(event.timer, None) is None:
        return []
    return handlers[event.timer](state, event)
