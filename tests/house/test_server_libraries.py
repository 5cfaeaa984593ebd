"""The servers import only the documented modules of their HTTP libraries."""

import ast
from collections.abc import Iterable, Iterator

import pytest

from tests.house.sources import ROOT, Source, check, product

LIBRARIES = {"h11", "httptools", "uvicorn", "websockets"}
DOCUMENTED = {"httptools", "uvicorn", "websockets", "websockets.sync.client"}


def private_imports(sources: Iterable[Source]) -> Iterator[str]:
    for source in sources:
        for node in source.nodes:
            for alias in node.names if isinstance(node, ast.Import | ast.ImportFrom) else ():
                module = getattr(node, "module", None) or alias.name
                if module.partition(".")[0] in LIBRARIES and (module not in DOCUMENTED or alias.name.startswith("_")):
                    yield f"{source.at(node)}: {module}"


@pytest.mark.full
def test_only_documented_modules_are_imported():
    check(private_imports(product()), "Use the library's documented API:")


@pytest.mark.parametrize(
    "line", ["from uvicorn.server import ServerState", "import h11._util", "from uvicorn import _types"]
)
def test_a_private_import_is_reported(line):
    assert list(private_imports([Source(ROOT / "src/bftkit/apps/abci/rpc/a.py", line)]))
