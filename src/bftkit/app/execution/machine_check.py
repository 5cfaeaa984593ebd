"""Validate a state machine at startup, so that mistakes surface before the first checkpoint."""

import inspect
import sys
from typing import Any

from bftkit.app.execution.state_machine import CHECK_METHODS, DurableStateMachine, LargeStateMachine
from bftkit.app.execution.user_code import HIGHEST_LIMIT, shown
from bftkit.errors import ConfigurationError

_REQUIRED = ("apply", "snapshot", "restore")
_SYNCHRONOUS = (*_REQUIRED, *CHECK_METHODS, "query", "genesis", "on_change", "on_evidence", "state_root")


def require_machine(machine: Any) -> None:
    """Raise ConfigurationError if `machine` cannot be replicated."""
    if isinstance(machine, type):
        name = machine.__name__
        raise ConfigurationError(f"expected an instance of {name}, got the class itself: write {name}()")
    if sys.getrecursionlimit() > HIGHEST_LIMIT:
        raise ConfigurationError(
            f"recursion limit too high: sys.getrecursionlimit() is {sys.getrecursionlimit():,}; it must be at most "
            f"{HIGHEST_LIMIT:,}, so that commands have the same stack space on all members"
        )
    if sys.get_int_max_str_digits() != sys.int_info.default_max_str_digits:
        raise ConfigurationError(
            f"sys.get_int_max_str_digits() is {sys.get_int_max_str_digits():,}; it must have its default value, so "
            "that `int` and `str` fail for the same numbers on all members"
        )
    name = type(machine).__name__
    missing = [method for method in _REQUIRED if not callable(getattr(machine, method, None))]
    if missing:
        raise ConfigurationError(
            f"invalid state machine: {name} has no {' and no '.join(missing)}; define apply, snapshot and restore, or "
            "derive from bftkit.Replicated"
        )
    for method in _SYNCHRONOUS:
        if inspect.iscoroutinefunction(getattr(machine, method, None)):
            raise ConfigurationError(f"{name}.{method} must not be `async def`: execution must be deterministic")
    batch = getattr(machine, "apply_batch", None)
    if batch is not None and not inspect.isgeneratorfunction(batch):
        raise ConfigurationError(f"{name}.apply_batch must be a generator: yield the result of each command")
    # Skip the trial snapshot where it could be expensive.
    if not isinstance(machine, LargeStateMachine | DurableStateMachine):
        try:
            state = machine.snapshot()
        except ConfigurationError:
            raise
        except Exception as error:
            raise ConfigurationError(f"{name}.snapshot cannot encode the state: {shown(error)}") from error
        if not isinstance(state, bytes):
            raise ConfigurationError(f"{name}.snapshot must return bytes, not {type(state).__name__}")
