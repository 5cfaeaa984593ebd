"""Find the constants that a module has computed from a clock, randomness or the environment while it was imported.

Such a value looks like any other, so the module's source is read. A file that the module has read is taken to belong to
the program, and an object such as a logger to have no effect on results.
"""

import ast
import builtins
import inspect
import re
import sys
from collections.abc import Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass, field, is_dataclass
from datetime import date, time, timedelta, tzinfo
from enum import Enum
from functools import cache
from itertools import chain, product
from numbers import Number
from types import ModuleType, NoneType, SimpleNamespace
from typing import Any
from uuid import UUID

from msgspec import Struct

from bftkit.apps.replicated.execution.error_codes import ErrorCode
from bftkit.apps.replicated.model.guard.set_order import defaults_of, is_analysed, taint_of_member
from bftkit.apps.replicated.model.guard.shuffled_keys import note_keys
from bftkit.apps.replicated.model.guard.sources import Source, source_of
from bftkit.apps.replicated.model.guard.taints import Order, Taint
from bftkit.errors import ConfigurationError

_DATA = NoneType, Number, date, time, timedelta, tzinfo, UUID, Enum, re.Pattern, Sequence, Mapping, set, frozenset
_RECORDS = SimpleNamespace, Struct
_SCOPES = ast.FunctionDef, ast.AsyncFunctionDef, ast.ClassDef, ast.Lambda
_CONSTRUCTORS = "__init__", "__post_init__"

_SET_ORDER = Source("the order of a set, instead of sorted(),", ErrorCode.USES_RANDOMNESS)


@dataclass(frozen=True)
class Varying:
    """A constant that differs between nodes."""

    name: str
    source: Source
    holder: Any = field(compare=False)
    """The object that has the attribute, the default of the parameter, or None for a global."""
    identity: int
    """That of the holder."""
    has_same_items: bool = False
    """Whether only the order of its items differs, so that a call may search, count or sort them."""


def varying_among(members: Iterable[tuple[str, Any]], module: str, scope: str, holder: Any) -> Iterator[Varying]:
    """Yield those of some named values that differ between nodes.

    Args:
        members: Globals, attributes, or the defaults of a function's parameters.
        module: The name of the module that defines them.
        scope: The qualified name of the class or the function, if any. With "()", it means an instance of the class.
        holder: The `Varying.holder` of all of them.
    """
    for name, value in members:
        is_data = isinstance(value, (*_DATA, *_RECORDS)) or is_dataclass(type(value))
        home, qualified = sys.modules.get(module), f"{scope}.{name}".lstrip(".")
        taint = taint_of_member(home, qualified)
        if is_data and (source := _member(home, qualified)):
            yield Varying(name, source, holder, id(holder))
        elif _differs(taint):
            has_same_items = taint[0] is Order.ITEMS and not _differs(taint[1:]) and isinstance(value, list | tuple)
            yield Varying(name, _SET_ORDER, holder, id(holder), has_same_items)
        elif scope.endswith("()"):  # the analysis knows the class, but not its instances
            note_keys(value, taint, [])


def _differs(taint: Taint) -> bool:
    return Order.ITEMS in taint or Order.VARIES in taint


def require_constant_defaults(kind: type, fields: Iterable[str]) -> None:
    """Refuse a class whose schema differs between nodes, because the default of one of these fields does."""
    for base, name in product(kind.__mro__, fields):
        module, field_name = sys.modules.get(base.__module__), f"{base.__qualname__}.{name}"
        source = _member(module, field_name)
        if source is None and any(each >= Order.KEYS for each in taint_of_member(module, field_name)):
            source = _SET_ORDER
        if source is not None:
            raise ConfigurationError(
                f"the default of {base.__qualname__}.{name} comes from {source.name}, so each node has another: "
                "use a fixed default, and set the field in a command or in a @genesis method"
            )


class _Analysis:
    """Follows assignments through the statements of one module. A name keeps the first source that reaches it."""

    def __init__(self, module: ModuleType) -> None:
        self._module = module
        self._origins: dict[str, Source] | None = None
        """By qualified name. The entry of a function is the source of its result."""

    def origins(self) -> dict[str, Source]:
        """Return the source of each name that has one."""
        if self._origins is None:
            self._origins = {}  # modules may import each other
            try:
                tree = ast.parse(inspect.getsource(self._module))
            except OSError, TypeError, SyntaxError:  # a notebook has no source file, and a file may have changed
                return self._origins
            self._follow(tree, "", self._origins)
        return self._origins

    def _follow(self, node: ast.AST, prefix: str, origins: dict[str, Source], condition: Source | None = None) -> None:
        """Follow the statements in a scope or a branch. `condition` is the source that decides whether they run."""
        for each in ast.iter_child_nodes(node):
            if isinstance(each, ast.expr):
                continue
            for name, source in self._definitions(each, prefix, origins):
                if source := source or (None if isinstance(each, _SCOPES) else condition):
                    origins.setdefault(name, source)
            if not isinstance(each, _SCOPES):
                tested = self._source_in(each.test, prefix, origins) if isinstance(each, ast.If) else None
                self._follow(each, prefix, origins, condition or tested)

    def _definitions(
        self, statement: ast.AST, prefix: str, origins: dict[str, Source]
    ) -> Iterator[tuple[str, Source | None]]:
        match statement:
            case ast.Assign(targets=[*targets], value=value):
                source = self._source_in(value, prefix, origins)
                yield from ((prefix + name, source) for target in targets for name in _assigned_names(target))
            case ast.AnnAssign(target=target, value=ast.expr() as value) | ast.AugAssign(target=target, value=value):
                for name in _assigned_names(target):
                    yield prefix + name, self._source_in(value, prefix, origins)
                    for factory in _factories_in(value):
                        yield f"{prefix.removesuffix('.')}().{name}", self._source_in(factory, prefix, origins)
            case ast.Return(value=ast.expr() as value):
                yield prefix.removesuffix("."), self._source_in(value, prefix, origins)
            case ast.ClassDef(name=name):
                self._follow(statement, f"{prefix}{name}.", origins)
            case ast.FunctionDef():
                yield from self._definitions_by(statement, prefix, origins)
            case ast.ImportFrom(module=module, names=names, level=level):
                package = (self._module.__package__ or "").rsplit(".", level - 1)[0] if level else ""
                imported = sys.modules.get(".".join(filter(None, (package, module))))
                yield from ((prefix + (each.asname or each.name), _member(imported, each.name)) for each in names)

    def _definitions_by(
        self, function: ast.FunctionDef, prefix: str, origins: dict[str, Source]
    ) -> Iterator[tuple[str, Source | None]]:
        """Yield the sources of a function's result and defaults, and of the attributes that a constructor sets."""
        name, inside = prefix + function.name, dict(origins)
        self._follow(function, f"{name}.", inside)
        yield name, inside.get(name)
        for parameter, default in defaults_of(function.args):
            yield f"{name}.{parameter}", self._source_in(default, prefix, origins)
        for each, source in inside.items() if function.name in _CONSTRUCTORS else ():
            if each.startswith(f"{name}.self."):
                yield f"{prefix.removesuffix('.')}().{each.rpartition('.')[2]}", source

    def _source_in(self, node: ast.AST, prefix: str, origins: dict[str, Source]) -> Source | None:
        """Return a source that an expression uses when it is evaluated."""
        source = None
        match node:
            case ast.Lambda():
                return None
            case ast.Call(func=function, args=arguments, keywords=keywords):
                source = source_of(self._callee_of(function)) or self._origin_of(function, prefix, origins)
                options = {each.arg or "": each for each in keywords}
                given = tuple(each.value if isinstance(each, ast.Constant) else each for each in arguments)
                if source is not None and source.is_harmless and source.is_harmless(given, options):
                    source = None
            case ast.Name() | ast.Attribute() if not callable(value := self._value_of(node)):
                source = source_of(value) or self._origin_of(node, prefix, origins)
        inner = [self._source_in(each, prefix, origins) for each in ast.iter_child_nodes(node)]
        found = (each for each in (source, *inner) if each and not each.reads_files)
        return next(found, None)

    def _origin_of(self, node: ast.expr, prefix: str, origins: dict[str, Source]) -> Source | None:
        """Return the source of what a name stands for, or of its result if that is a function."""
        if not isinstance(node, ast.Name | ast.Attribute):
            return None
        name = ast.unparse(node)
        imported = _member(self._value_of(node.value), node.attr) if isinstance(node, ast.Attribute) else None
        return origins.get(prefix + name) or origins.get(name) or imported

    def _callee_of(self, node: ast.expr) -> Any:
        """Return the global or the built-in function that a call names, or None."""
        if isinstance(node, ast.Name) and node.id not in vars(self._module):
            return vars(builtins).get(node.id)
        return self._value_of(node)

    def _value_of(self, node: ast.AST) -> Any:
        """Return the global that a name such as `datetime.datetime.now` stands for, or None."""
        if isinstance(node, ast.Name):
            return vars(self._module).get(node.id)
        if isinstance(node, ast.Attribute) and isinstance(owner := self._value_of(node.value), ModuleType | type):
            return getattr(owner, node.attr, None)
        return None


_analysis_of = cache(_Analysis)


def _member(module: Any, name: str) -> Source | None:
    return _analysis_of(module).origins().get(name) if is_analysed(module) else None


def _assigned_names(target: ast.expr) -> Iterator[str]:
    """Yield the variables and attributes that an assignment sets, or in which it sets an item."""
    match target:
        case ast.Name() | ast.Attribute():
            yield ast.unparse(target)
        case ast.Subscript(value=inner) | ast.Starred(value=inner):
            yield from _assigned_names(inner)
        case ast.Tuple(elts=targets) | ast.List(elts=targets):
            yield from chain.from_iterable(map(_assigned_names, targets))


def _factories_in(default: ast.expr) -> Iterator[ast.expr]:
    """Yield the expression that the `default_factory` of a field evaluates, if it has one."""
    for each in default.keywords if isinstance(default, ast.Call) else ():
        if each.arg == "default_factory":
            yield each.value.body if isinstance(each.value, ast.Lambda) else ast.Call(each.value)
