"""The types of bftkit that the signature of a function, or the public members of a class, name."""

import ast
import inspect
import sys
import textwrap
import typing
from collections.abc import Iterator
from functools import cache, cached_property
from typing import Any, ForwardRef, Literal, TypeVar


def named_types(name: str, value: Any) -> Iterator[tuple[str, type]]:
    """Yield each type with the place that names it: `name`, or "name.member"; a constructor is `__init__`."""
    if inspect.isclass(value):
        for owner in filter(_is_ours, value.__mro__):
            for member, hint in _members(owner):
                if not member.startswith("_") or member.endswith("__"):
                    yield from ((f"{name}.{member}", found) for found in _types_in(hint, owner.__module__))
    elif inspect.isfunction(value):
        yield from ((name, found) for found in _types_in(_hints(value), value.__module__))
    else:  # an alias of types, or a constant
        yield from ((name, found) for found in _types_in([value, type(value)], "builtins"))


def _is_ours(cls: type) -> bool:
    return cls.__module__.startswith("bftkit.")


def _hints(function: Any) -> list[Any]:
    return [list(inspect.get_annotations(each).values()) for each in (function, *typing.get_overloads(function))]


def _members(cls: type) -> Iterator[tuple[str, Any]]:
    yield from inspect.get_annotations(cls).items()
    for name, member in vars(cls).items():
        function = member.fget if isinstance(member, property) else getattr(member, "__func__", member)
        function = function.func if isinstance(function, cached_property) else function
        # What `NamedTuple` or the compiler has generated repeats the fields.
        if inspect.isfunction(function) and function.__module__ == cls.__module__:
            yield name, _hints(function)
            yield from _attributes(inspect.unwrap(function))


def _attributes(method: Any) -> Iterator[tuple[str, Any]]:
    """Yield what a method assigns to `self`, with its annotation or that of the argument, or the class called."""
    arguments = inspect.get_annotations(method)
    for node in ast.walk(ast.parse(textwrap.dedent(inspect.getsource(method)))):
        match node:
            case ast.AnnAssign(target=ast.Attribute(ast.Name("self"), name), annotation=annotation):
                yield name, ast.unparse(annotation)
            case ast.Assign(targets=[ast.Attribute(ast.Name("self"), name)], value=ast.Name(argument)):
                yield name, arguments.get(argument)
            case ast.Assign(targets=[ast.Attribute(ast.Name("self"), name)], value=ast.Call(ast.Name(called))):
                yield name, method.__globals__.get(called)


def _types_in(hint: Any, module: str) -> Iterator[type]:
    origin = typing.get_origin(hint)
    if isinstance(hint, str | ForwardRef):
        yield from _types_in(eval(getattr(hint, "__forward_arg__", hint), _names_in(module)), module)
    elif isinstance(hint, list):
        for each in hint:
            yield from _types_in(each, module)
    elif isinstance(hint, TypeVar):
        yield from _types_in([hint.__bound__, *hint.__constraints__], module)
    elif origin is Literal:
        yield from _types_in([type(each) for each in typing.get_args(hint)], module)
    elif origin is typing.Annotated:
        yield from _types_in(typing.get_args(hint)[0], module)
    elif origin is not None:
        yield from _types_in([origin, *typing.get_args(hint)], module)
    elif inspect.isclass(hint) and _is_ours(hint):
        yield hint


@cache
def _names_in(module: str) -> dict[str, Any]:
    """Return the names of a module, with those that it imports for type checkers only."""
    names = dict(vars(sys.modules[module]))
    for node in ast.parse(inspect.getsource(sys.modules[module])).body:
        if isinstance(node, ast.If) and ast.unparse(node.test) == "TYPE_CHECKING":
            exec(compile(ast.Module(node.body, []), module, "exec"), names)
    return names
