"""Parse source files to find the docstrings of constants and fields, and the origins of exported names."""

import ast
import inspect
from functools import cache
from importlib import import_module
from itertools import pairwise
from pathlib import Path


@cache
def _tree(module: str) -> ast.Module:
    path = Path(inspect.getfile(import_module(module)))
    stub = path.with_suffix(".pyi")
    return ast.parse((stub if stub.exists() else path).read_text(encoding="utf-8"))


def attribute_docstrings(module: str, owner: str = "") -> dict[str, str]:
    """Return the docstrings beneath the assignments of a module, or of its class `owner`, by name."""
    body = _tree(module).body
    if owner:
        (body,) = (node.body for node in body if isinstance(node, ast.ClassDef) and node.name == owner)
    found = {}
    for pair in pairwise(body):
        match pair:
            case (
                ast.Assign(targets=[ast.Name(name)]) | ast.AnnAssign(target=ast.Name(name)),
                ast.Expr(ast.Constant(str(text))),
            ):
                found[name] = inspect.cleandoc(text)
    return found


def defined_names(module: str) -> list[str]:
    """List the public classes and functions of a module, and its constants with a docstring, in their order."""
    constants = attribute_docstrings(module)
    names = []
    for node in _tree(module).body:
        match node:
            case ast.ClassDef(name=name) | ast.FunctionDef(name=name) | ast.AsyncFunctionDef(name=name):
                names.append(name)
            case ast.Assign(targets=[ast.Name(name)]) | ast.AnnAssign(target=ast.Name(name)) if name in constants:
                names.append(name)
    return [name for name in dict.fromkeys(names) if not name.startswith("_")]


@cache
def _imports(module: str) -> dict[str, tuple[str, str]]:
    return {
        alias.asname or alias.name: (f"{module}.{node.module}" if node.level else node.module, alias.name)
        for node in ast.walk(_tree(module))
        if isinstance(node, ast.ImportFrom) and node.module and node.module != module
        for alias in node.names
    }


def origin(module: str, name: str) -> tuple[str, str]:
    """Follow the imports of a name; return the module that defines it, and its name there."""
    imported = _imports(module).get(name)
    return origin(*imported) if imported else (module, name)
