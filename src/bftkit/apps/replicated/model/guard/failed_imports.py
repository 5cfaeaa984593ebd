"""Refuse a class whose commands need a lazy import that fails, as a plain import would be refused.

A failed import cannot be a call's result, because another node may have the module. It would stop the node instead.
"""

from collections.abc import Iterable
from dataclasses import dataclass
from types import FunctionType, LazyImportType
from typing import Any

from bftkit.errors import ConfigurationError

_HANDLERS = frozenset({"Exception", "ImportError", "ModuleNotFoundError"})
"""A function that names one of these classes is taken to work without an optional module."""


@dataclass(frozen=True)
class Uses:
    """What the code of an own function refers to."""

    function: FunctionType
    names: frozenset[str]
    """Those of its globals and attributes."""
    variables: list[tuple[str, Any]]


def require_imports(entries: Iterable[str], functions: Iterable[Uses]) -> None:
    """Raise ConfigurationError if the functions with these names, or those that they name, use a failed lazy import.

    Other functions, such as queries and those of the program around the class, may need a module that a node lacks.
    """
    by_name: dict[str, list[Uses]] = {}
    for each in functions:
        if _HANDLERS.isdisjoint(each.names):
            by_name.setdefault(each.function.__name__, []).append(each)
    waiting = list(entries)
    for name in waiting:
        for each in by_name.pop(name, ()):
            _require_resolved(each)
            waiting += sorted(each.names)


def _require_resolved(uses: Uses) -> None:
    for name, value in uses.variables:
        if type(value) is LazyImportType:
            try:
                value.resolve()
            except Exception as error:
                raise ConfigurationError(
                    f"{uses.function.__qualname__} needs {name}, whose lazy import fails ({error}): correct the "
                    "import, install the module, or catch ImportError in that function"
                ) from error
