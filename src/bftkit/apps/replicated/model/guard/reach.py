"""Find the functions that a class's calls can reach and that are the application's own, and guard them.

The search follows names from code to its globals, closures and defaults, and from there through classes, objects,
containers and modules. So the result depends on the code alone, not on what else a process has imported or run.

*Own* code is all that is not Python's, bftkit's, or that of another installed distribution. A library has caches and
clocks that never affect its results, so guarding it would make a cold node count differently, and fail correct calls.
"""

import builtins
import dataclasses
import dis
import inspect
import sys
import threading
from collections import deque
from collections.abc import Iterable, Iterator
from contextlib import suppress
from datetime import date
from enum import Enum
from functools import cached_property, partialmethod, singledispatchmethod
from importlib import import_module
from importlib.util import resolve_name
from itertools import chain, product
from types import CodeType, FunctionType, MappingProxyType, MethodType, ModuleType, SimpleNamespace
from typing import Any
from uuid import UUID
from weakref import WeakKeyDictionary

import msgspec

from bftkit.apps.replicated.execution.meter import run_apart, run_cached
from bftkit.apps.replicated.model.guard.constants import Varying, varying_among
from bftkit.apps.replicated.model.guard.failed_imports import Uses, require_imports
from bftkit.apps.replicated.model.guard.ordered_sets import attributes_of
from bftkit.apps.replicated.model.guard.ownership import is_own_module
from bftkit.apps.replicated.model.guard.rewriting import Suspects, rewritten, set_apart
from bftkit.apps.replicated.model.guard.screening import CACHE, LEVEL_TEST, LOGGING_NAMES, contents_of, is_suspect
from bftkit.apps.replicated.model.guard.sources import ATTRIBUTE_NAMES
from bftkit.apps.replicated.model.objects import perform_lazy_imports

_SCALARS = frozenset({bool, bytes, float, int, str, type(None)})
_UNIQUE = float, date, list, tuple, UUID
"""The types of defaults that no caller can pass by accident, because Python does not share computed values of them."""

_CALLED_BY_CODECS = "__post_init__", "_missing_"
"""The methods that run as often as bftkit decodes a value, which may differ between releases."""


@dataclasses.dataclass
class _Guarded:
    """What has been done to a function. Several classes may share it."""

    original: CodeType
    suspects: Suspects | None = None
    inner: Any = None
    """The function to which the code has moved, if it runs apart."""


_guarded: WeakKeyDictionary[FunctionType, _Guarded] = WeakKeyDictionary()
_lock = threading.RLock()


def guard_classes(owners: Iterable[type], value_classes: Iterable[type], entries: Iterable[str]) -> None:
    """Guard all own functions that can be reached from a class and its parts, or from the classes of their values.

    Args:
        owners: The class and its parts.
        value_classes: The classes in their rows, arguments, results and events.
        entries: The names of the methods that a block runs.

    Raises:
        ConfigurationError: One of those methods needs a lazy import that fails.
    """
    with _lock:
        reach = _Reach(list(owners), list(value_classes))
        require_imports(entries, reach.functions)
        for each in reach.functions:
            _guard(each, reach)


def _guard(uses: Uses, reach: _Reach) -> None:
    function, names, variables = uses.function, uses.names, uses.variables
    record = _guarded.setdefault(function, _Guarded(function.__code__))
    module = str(function.__globals__.get("__name__"))
    scope = function.__qualname__.removesuffix(".__init__" if record.original.co_filename == "<string>" else "")
    defaults = (varying_among([each], module, scope, each[1]) for each in variables if isinstance(each[1], _UNIQUE))
    varying = frozenset(varying_among(variables, module, "", None))  # first, because `is_suspect` needs the analysis
    earlier = record.suspects or Suspects()
    suspects = Suspects(
        frozenset(name for name, value in variables if is_suspect(value, reach.is_own)),
        earlier.attributes | (names & reach.attributes),
        varying,
        frozenset(chain.from_iterable(defaults)),
        earlier.varying_attributes | {each for each in reach.varying if each.name in names},
    )
    if suspects != record.suspects:
        (record.inner or function).__code__, record.suspects = rewritten(record.original, suspects), suspects
    runs_apart = function in reach.cached or function.__name__ in _CALLED_BY_CODECS
    if runs_apart and record.inner is None and not inspect.iscoroutinefunction(function):
        record.inner = set_apart(function, run_cached if function in reach.cached else run_apart)
        _guarded[record.inner] = _INNER


_INNER = _Guarded(_guard.__code__)
"""Marks a function that has got its code from one that runs apart."""


def _nested(code: CodeType) -> Iterator[CodeType]:
    yield code
    for each in code.co_consts:
        if isinstance(each, CodeType):
            yield from _nested(each)


def _variables(function: FunctionType, code: CodeType) -> Iterator[tuple[str, Any]]:
    """Yield the names and the present values of the globals, free variables and defaults that a function uses."""
    loads = (each for inner in _nested(code) for each in dis.get_instructions(inner) if each.opname == "LOAD_GLOBAL")
    for name in dict.fromkeys(each.argval for each in loads):
        for scope in (function.__globals__, vars(builtins)):
            if name in scope:
                yield name, scope[name]
                break
    for name, cell in zip(code.co_freevars, function.__closure__ or (), strict=True):
        with suppress(ValueError):  # the cell is still empty
            yield name, cell.cell_contents
    defaults = function.__defaults__ or ()
    yield from zip(code.co_varnames[code.co_argcount - len(defaults) : code.co_argcount], defaults, strict=False)
    yield from (function.__kwdefaults__ or {}).items()


class _Reach:
    """The outcome of one search."""

    def __init__(self, owners: list[type], value_classes: list[type]) -> None:
        bases = (base for each in owners for base in each.__mro__ if base is each or isinstance(base, type(each)))
        self._packages = {name for each in bases for name in (_package_of(each), each.__module__.partition(".")[0])}
        self.functions: list[Uses] = []
        self.cached: set[Any] = set()
        """The functions behind a cache that the application does not call itself, so that a call cannot renew it."""
        self.attributes: set[str] = {*ATTRIBUTE_NAMES, *LOGGING_NAMES, LEVEL_TEST}
        """The names of the attributes that may need screening."""
        self.varying: set[Varying] = set()
        """The attributes of modules and classes that differ between nodes."""
        self._modules: list[ModuleType] = []
        self._names: set[str] = set()
        """All names in the own code so far, any of which may be an attribute of an own module."""
        self._seen: dict[int, Any] = {}
        waiting: list[Any] = [*owners, *value_classes]
        while waiting:
            self._search(waiting)
            found = *self._members_of_modules(), *self._subclasses()
            waiting = [each for each in found if id(each) not in self._seen]

    def _search(self, waiting: list[Any]) -> None:
        while waiting:
            value = waiting.pop()
            if id(value) not in self._seen:
                self._seen[id(value)] = value
                waiting += (each for each in self._references(value) if type(each) not in _SCALARS)

    def _members_of_modules(self) -> Iterator[Any]:
        for module in self._modules:
            uses_all = "getattr" in self._names
            members = {name: value for name, value in vars(module).copy().items() if uses_all or name in self._names}
            self.varying.update(varying_among(members.items(), module.__name__, "", module))
            yield from self._noted(members)

    def _subclasses(self) -> Iterator[type]:
        for each in list(self._seen.values()) if "__subclasses__" in self._names else ():
            if isinstance(each, type) and self.is_own(str(each.__module__)):
                yield from type.__subclasses__(each)

    def _noted(self, members: dict[str, Any]) -> list[Any]:
        """Note the attributes of an own object that need screening, and return all their values."""
        members = {name: value for name, value in members.items() if name not in ("__builtins__", "__annotate_func__")}
        unwrapped = {
            name: getattr(value, "__func__", value) if type(value) in (staticmethod, classmethod) else value
            for name, value in members.items()
        }
        self.attributes.update(name for name, value in unwrapped.items() if is_suspect(value, self.is_own))
        self._called_indirectly(value for name, value in unwrapped.items() if name.startswith("__"))
        return [*members.values()]

    def _references(self, value: Any) -> list[Any]:
        """Return what a call may reach through a value."""
        kind = type(value)
        if kind is FunctionType:
            return self._references_of_function(value)
        if issubclass(kind, ModuleType):
            if self.is_own(value.__name__):
                perform_lazy_imports(value)
                self._modules.append(value)
            return []
        if issubclass(kind, type):
            return self._references_of_class(value) if self.is_own(str(value.__module__)) else []
        if kind is CACHE:
            return [value.__wrapped__]
        if kind is cached_property:
            self.cached.add(value.func)
            return [value.func]
        if kind in (MethodType, staticmethod, classmethod):
            return [value.__func__, getattr(value, "__self__", None)]
        if issubclass(kind, property):
            return self._called_indirectly([value.fget, value.fset, value.fdel])
        if kind in (partialmethod, singledispatchmethod):
            return self._called_indirectly([value.func, getattr(value, "dispatcher", None)])
        if kind is SimpleNamespace or self.is_own(str(kind.__module__)):
            return self._references_of_instance(value)
        if issubclass(kind, dict | frozendict | MappingProxyType):
            return [*value, *value.values()]
        return [*value] if kind in (deque, frozenset, set) else contents_of(value)

    def _called_indirectly(self, callables: Iterable[Any]) -> list[Any]:
        """Note the caches among some objects that Python or a library calls, and return all those objects."""
        listed = list(callables)
        self.cached.update(each.__wrapped__ for each in listed if type(each) is CACHE)
        return listed

    def _references_of_instance(self, instance: Any) -> list[Any]:
        attributes = {"value": instance.value} if isinstance(instance, Enum) else {}
        attributes |= attributes_of(instance)
        for base, suffix in product(type(instance).__mro__, ("", "()")):
            scope = base.__qualname__ + suffix
            self.varying.update(varying_among(attributes.items(), base.__module__, scope, instance))
        return [type(instance), *self._noted(attributes)]

    def _references_of_function(self, function: FunctionType) -> list[Any]:
        record = _guarded.get(function)
        if record is _INNER:
            return []
        code = function.__code__ if record is None else record.original
        if not self.is_own(str(function.__globals__.get("__name__", ""))):
            # A decorator of a library, such as `command`, `contextmanager` or `singledispatch`, leads to own code.
            registered = getattr(function, "registry", {}).values()
            return self._called_indirectly([getattr(function, "__wrapped__", None), *registered])
        if (module := sys.modules.get(function.__globals__.get("__name__", ""))) is not None:
            perform_lazy_imports(module)  # or only a warm node would see what the function's names stand for
        names = frozenset(name for each in _nested(code) for name in each.co_names)
        uses = Uses(function, names, list(_variables(function, code)))
        self.functions.append(uses)
        self._names.update(names)
        values = [value for _, value in uses.variables]
        if any(each is globals for each in values):  # as in `globals()[f"on_{kind}"]`
            values += self._noted(function.__globals__.copy())
        return [*values, *vars(function).values(), *self._imported_by(function, code)]

    def _references_of_class(self, kind: type) -> list[Any]:
        factories = [each.default_factory for each in vars(kind).get("__dataclass_fields__", {}).values()]
        if issubclass(kind, msgspec.Struct):
            factories += [getattr(each, "factory", None) for each in kind.__struct_defaults__]
        self.varying.update(varying_among(vars(kind).items(), kind.__module__, kind.__qualname__, kind))
        return [*kind.__bases__, type(kind), *factories, *self._noted(dict(vars(kind)))]

    def _imported_by(self, function: FunctionType, code: CodeType) -> Iterator[ModuleType]:
        """Import the own modules that a function imports, so that the first call finds them guarded."""
        for inner in _nested(code):
            instructions = list(dis.get_instructions(inner))
            for level, names, each in zip(instructions, instructions[1:], instructions[2:], strict=False):
                if each.opname == "IMPORT_NAME":
                    with suppress(Exception):  # no call may need the module; one that does gets the error
                        name = resolve_name("." * level.argval + each.argval, function.__globals__.get("__package__"))
                        if self.is_own(name):
                            module = import_module(name)
                            yield __import__(name, fromlist=names.argval) if type(names.argval) is tuple else module
                            yield sys.modules[name.partition(".")[0]]

    def is_own(self, module: str) -> bool:
        """Return whether a module belongs to the application."""
        return is_own_module(module, self._packages)


def _package_of(kind: type) -> str:
    """Return the top-level package of a class, also if its module was started with `python -m`."""
    spec = getattr(sys.modules.get(kind.__module__), "__spec__", None)
    return (spec.name if spec else kind.__module__).partition(".")[0]
