"""No top-level package uses another's private attributes, even in the files that are exempt from ruff's SLF001.

A subclass may use what it inherits. The check compares names, because it does not know the types.
"""

import ast
from collections import defaultdict
from collections.abc import Iterable, Iterator

import pytest

from tests.house.sources import ROOT, Source, check, product

STANDARD_LIBRARY = {
    "_Hash",
    "_current_frames",
    "_exit",
    "_asdict",
    "_fields",
    "_get_running_loop",
    "_getframe",
    "_make",
    "_replace",
}


def foreign_uses(sources: Iterable[Source]) -> Iterator[str]:
    defined, uses = defaultdict(set), []
    for source in sources:
        own = defined[source.module.removeprefix("bftkit.").partition(".")[0]]
        for node in source.nodes:
            match node:
                case ast.FunctionDef(name) | ast.AsyncFunctionDef(name) | ast.AnnAssign(ast.Name(name)):
                    own.add(name)
                case ast.Attribute(ast.Name("self" | "cls") | ast.Call(ast.Name("super")), name):
                    own.add(name)
                case ast.Attribute(attr=name) if name.startswith("_") and not name.endswith("_"):
                    uses.append((source.at(node), name, own))
    return (f"{where}: {name}" for where, name, own in uses if name not in own | STANDARD_LIBRARY)


@pytest.mark.full
def test_private_attributes_stay_in_their_package():
    check(foreign_uses(product()), "Add an interface to the package that owns the attribute:")


def test_only_a_use_from_another_package_is_reported():
    files = {"chain/a.py": "self._feed = 1", "chain/b.py": "pool._feed", "apps/c.py": "pool._feed"}
    sources = [Source(ROOT / "src/bftkit" / name, text) for name, text in files.items()]
    assert list(foreign_uses(sources)) == ["src/bftkit/apps/c.py:1: _feed"]
