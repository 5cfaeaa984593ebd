"""The `@genesis` decorator, and the conversion of genesis arguments."""

import inspect
from collections.abc import Callable, Mapping, Sequence
from typing import Any, TypeVar

from bftkit.app.typed.json_values import value_from_json
from bftkit.app.typed.values import Layout, class_attributes, require_encodable, type_hints
from bftkit.core.ids import DECODE_ERRORS
from bftkit.errors import ConfigurationError

F = TypeVar("F", bound=Callable[..., None])

_GENESIS = "__bftkit_genesis__"


def genesis(method: F) -> F:
    """Mark a method of a `Replicated` class that builds the initial state of a new cluster.

    Arguments are passed by name from `[genesis_arguments]` in the genesis file, where `bytes` are hexadecimal. The
    method must be deterministic and cannot use `caller()`, `now()` or `schedule()`. If an argument is invalid or the
    method raises, nodes fail to start with ConfigurationError.

    Multiple genesis methods run in name order, each with the arguments that it declares. A part's methods run before
    the application's.

    Args:
        method: The method to decorate.

    Returns:
        The same method.
    """
    setattr(method, _GENESIS, True)
    return method


class GenesisMethod:
    """A method decorated with `@genesis`."""

    def __init__(self, method: Callable[..., None]) -> None:
        """Inspect a `@genesis` method.

        Raises:
            ConfigurationError: The method cannot take its arguments from a genesis file.
        """
        self.method = method
        self._title = title = method.__qualname__
        if inspect.iscoroutinefunction(method) or inspect.isgeneratorfunction(method):
            raise ConfigurationError(f"{title} must be an ordinary method, not a coroutine or generator")
        hints = type_hints(method, title)
        self.parameters: dict[str, inspect.Parameter] = {}
        """The method's parameters by name, with resolved annotations."""
        for each in list(inspect.signature(method).parameters.values())[1:]:
            if each.kind not in (each.POSITIONAL_OR_KEYWORD, each.KEYWORD_ONLY):
                raise ConfigurationError(
                    f"unsupported parameter `{each}` in {title}: genesis arguments require named parameters"
                )
            require_encodable(hints.get(each.name, Any), f"{title}: {each.name}")
            self.parameters[each.name] = each.replace(annotation=hints.get(each.name, Any))

    def arguments_in(self, values: Mapping[str, Any]) -> dict[str, Any]:
        """Select and convert this method's arguments.

        Raises:
            ConfigurationError: An argument is missing or invalid.
        """
        arguments: dict[str, Any] = {}
        for name, parameter in self.parameters.items():
            if name in values:
                layout = Layout(parameter.annotation, f"{self._title}: {name}")
                try:
                    arguments[name] = value_from_json(values[name], layout)
                except (TypeError, *DECODE_ERRORS) as error:
                    raise ConfigurationError(f"invalid genesis argument {name} of {self._title}: {error}") from None
            elif parameter.default is parameter.empty:
                raise ConfigurationError(
                    f"missing genesis argument `{parameter}` for {self._title}: add it to [genesis_arguments]"
                )
        return arguments


def genesis_methods(owner: type) -> list[GenesisMethod]:
    """Return a class's `@genesis` methods in name order.

    Raises:
        ConfigurationError: A genesis method is invalid.
    """
    attributes = class_attributes(owner).values()
    return [GenesisMethod(each) for each in attributes if inspect.isfunction(each) and hasattr(each, _GENESIS)]


def call_genesis(methods: Sequence[tuple[Any, GenesisMethod]], application: Any, values: Mapping[str, Any]) -> None:
    """Call each genesis method.

    Raises:
        ConfigurationError: An argument is unknown, missing or invalid.
    """
    known = dict.fromkeys(name for _, each in methods for name in each.parameters)
    for name in values:
        if name not in known:
            owner = type(application).__name__
            raise ConfigurationError(
                f"unknown genesis argument {name} for {owner}; expected {', '.join(known) or 'none'}"
            )
    for target, each in methods:
        each.method(target, **each.arguments_in(values))
