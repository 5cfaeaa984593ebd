"""The methods of a typed class that `@name.check` marks: they may refuse a call of a command before it is ordered."""

import inspect
from collections.abc import Callable, Iterator, Mapping
from typing import Any

import msgspec

from bftkit.app.typed.procedures import CHECKS, Procedure
from bftkit.app.typed.values import type_hints
from bftkit.errors import ConfigurationError

Check = Callable[..., object]


def checks_of(owner: type, procedures: Mapping[str, Procedure]) -> Iterator[tuple[str, Check]]:
    """Yield (command name, check) for each check of a class; raise ConfigurationError if a check is invalid."""
    for name in sorted(dir(owner)):
        method = inspect.getattr_static(owner, name, None)
        if not inspect.isfunction(method) or not hasattr(method, CHECKS):
            continue
        command = procedures.get(getattr(method, CHECKS))
        if command is None or command.is_query:
            raise ConfigurationError(
                f"{method.__qualname__} checks {getattr(method, CHECKS)}, which is no command of {owner.__name__}: "
                "a check needs a name of its own"
            )
        _require_fitting(method, command)
        yield command.name, method


def _require_fitting(check: Check, command: Procedure) -> None:
    title = check.__qualname__
    if inspect.iscoroutinefunction(check) or inspect.isgeneratorfunction(check) or inspect.isasyncgenfunction(check):
        raise ConfigurationError(f"{title} must be an ordinary method: no `async def`, no `yield`")
    if _parameters(check) != _parameters(command.method):
        raise ConfigurationError(
            f"{title} must have the parameters of {command.name}, with the same names and types: {command.signature}"
        )
    if type_hints(check, title).get("return") not in (None, type(None)):
        raise ConfigurationError(f"{title} must return None: a check refuses a call by raising `Rejected`")


def _parameters(method: Callable[..., Any]) -> list[tuple[str, Any, Any]]:
    hints = type_hints(method, method.__qualname__)
    parameters = list(inspect.signature(method).parameters.values())[1:]
    return [(each.name, each.kind, hints.get(each.name, Any)) for each in parameters]


def run_check(check: Check, application: Any, command: Procedure, call: bytes) -> None:
    """Run a command's check on a freshly decoded copy of the call's arguments."""
    bound = command.signature.bind_partial(application)
    bound.arguments.update(msgspec.structs.asdict(command.decode(call)))
    if check(*bound.args, **bound.kwargs) is not None:
        raise TypeError(f"{check.__qualname__} must return None: a check refuses a call by raising `Rejected`")
