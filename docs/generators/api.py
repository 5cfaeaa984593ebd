"""Generate the API reference as autodoc directives for the public names of a module."""

import ast
import inspect
import re
import textwrap
from importlib import import_module
from types import UnionType
from typing import get_args

from docs.generators.source import constant_docstrings, defined_names, described_attributes, origin

_FOREIGN_BASES = "BaseException, Enum, Executor, Mapping, MutableMapping, Struct, dict, int, str, tuple"
"""Classes whose members are not repeated in the documentation of their subclasses."""
_LONGEST_DEFAULT = 40
"""Maximum length of a default value in a signature. Longer values are shown as `...`."""


def chosen_names(module: str, *choices: str) -> list[str]:
    """List a module's public names, optionally filtered by name or by defining module.

    Raises:
        ValueError: a choice matches no name.
    """
    public: list[str] = getattr(import_module(module), "__all__", None) or defined_names(module)
    if not choices:
        return public
    names = []
    for choice in choices:
        homes = {name: origin(module, name) for name in public}
        found = [name for name in public if name == choice or f".{choice}." in f"{homes[name][0]}."]
        if not found:
            raise ValueError(f"{module} has no public name for {choice!r}")
        names += sorted(found, key=lambda name: _place(*homes[name]))
    return list(dict.fromkeys(names))


def _place(module: str, name: str) -> tuple[str, int]:
    """Return where a name is defined. Raise ValueError for a constant without a docstring."""
    return module, defined_names(module).index(name)


def describe(module: str, *choices: str) -> str:
    """Return a block that describes the chosen names, as they are imported from `module`."""
    directives = [_directive(module, name) for name in chosen_names(module, *choices)]
    return "\n\n".join([f"```{{eval-rst}}\n.. currentmodule:: {module}", *directives, "```"])


def _directive(module: str, name: str) -> str:
    value = getattr(import_module(module), name)
    home, own_name = origin(module, name)
    text = constant_docstrings(home).get(own_name)
    if text is not None:
        # Autodoc finds no docstring for a constant that is imported from another module.
        if isinstance(value, UnionType):
            text += f"\n\nOne of {', '.join(f'`{each.__name__}`' for each in get_args(value))}."
        number = f"\n   :value: {value}" if isinstance(value, int) else ""
        return f".. py:data:: {name}{number}\n\n{textwrap.indent(text, '   ')}"
    if not inspect.isclass(value):
        return f".. autofunction:: {name}"
    options = [":members:"]
    if described := described_attributes(value):  # Napoleon lists these
        options.append(f":exclude-members: {', '.join(described)}")
    base = value.__mro__[1].__name__
    if issubclass(value, Exception) or base == "Replicated":
        options.append(":show-inheritance:")
    else:
        options.append(f":inherited-members: {_FOREIGN_BASES}")
    kind = "exception" if issubclass(value, Exception) else "class"
    return "\n   ".join([f".. auto{kind}:: {name}", *options])


def readable_signature(signature: str) -> str:
    """Convert an autodoc signature to valid Python so that Sphinx displays it with short names."""
    if signature == "(*args, **kwargs)":  # of a Protocol, which is never called
        return ""
    signature = re.sub(r"\*(args|kwargs): ~typing\.~(\w+)", r"*\1: \2.\1", signature)
    signature = re.sub(r"<(?:function|class) '?(?:\w+\.)*([A-Za-z]\w*)[^<>]*>", r"\1", signature)
    signature = re.sub(r"<(?:[^<>]|<[^<>]*>)*>", "...", signature).replace("~", "")
    function = ast.parse(f"def f{signature}: ...")
    arguments = next(node for node in ast.walk(function) if isinstance(node, ast.arguments))

    def shortened(default: ast.expr) -> ast.expr:
        return default if len(ast.unparse(default)) <= _LONGEST_DEFAULT else ast.Constant(...)

    arguments.defaults = [shortened(default) for default in arguments.defaults]
    arguments.kw_defaults = [default and shortened(default) for default in arguments.kw_defaults]
    return f"({ast.unparse(arguments)})"
