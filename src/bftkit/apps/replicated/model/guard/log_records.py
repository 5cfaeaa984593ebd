"""Keep the log records of a call from changing its outcome, and from running for ever."""

import logging
from collections.abc import Callable
from typing import Any

from bftkit.apps.replicated.execution.meter import CallStopped, Meter, current_meter, remaining_steps, supply_of
from bftkit.apps.replicated.execution.user_code import shown

_logger = logging.getLogger("bftkit.application")


def run_for_log(function: Callable[..., Any], /, *arguments: Any, **options: Any) -> Any:
    """Call a function that writes a log record, without any effect on the running call's steps or outcome.

    Each node's log level decides whether a `__str__`, a filter or the check of `extra` runs. So the records of a call
    share a meter of their own, which is like that of a query, and an exception only drops the record.
    """
    if (meter := current_meter.get()) is None:
        return function(*arguments, **options)
    if function.__module__ == "logging":  # the record names the caller's line, and not this one
        options["stacklevel"] = options.get("stacklevel", 1) + 1
    if meter.for_logs is None:
        own = Meter(meter.max_steps, is_replicated=False)
        meter.for_logs = own.for_logs = own, supply_of(meter.max_steps)
    own, steps = meter.for_logs
    with current_meter.set(own), remaining_steps.set(steps):
        try:
            return function(*arguments, **options)
        except CallStopped:
            if own is meter:  # it is a record within a record
                raise
            problem = str(own.failure)
        except Exception as error:
            problem = shown(error)
    with current_meter.set(None), remaining_steps.set(supply_of(None)):
        _logger.warning("a log record is dropped: %s", problem)
    return None


def is_enabled_in_a_command(level: int) -> bool:
    """Replace a logger's `isEnabledFor`, so that all nodes take the same branch, and so the same steps."""
    return level >= logging.INFO
