"""Documents and examples import from the public packages alone."""

import inspect
import re
from importlib import import_module
from pathlib import Path

import pytest

ROOT = Path(__file__).parent.parent
PUBLIC = ("bftkit", "bftkit.admin", "bftkit.blocking", "bftkit.testing")
ALSO = re.compile(r"bftkit\.(batteries|core)\.")
"""Ready state machines, and the vocabulary for authors of engines."""
IMPORT = re.compile(r"^[\s\"]*(?:from (bftkit(?:\.\w+)*) import|import (bftkit\.[\w.]+))", re.MULTILINE)
GUIDES = [path for name in ("start", "library", "operate", "engines") for path in (ROOT / "docs" / name).glob("*.md")]
PATHS = [ROOT / "README.md", *GUIDES, *(ROOT / "examples").rglob("*.*")]


def test_documents_and_examples_import_from_public_packages():
    texts = {path: path.read_text(encoding="utf-8") for path in PATHS if path.suffix in (".md", ".py", ".ipynb")}
    modules = {(path.name, first or second) for path, text in texts.items() for first, second in IMPORT.findall(text)}
    assert len(modules) > 10
    assert not [found for found in modules if found[1] not in PUBLIC and not ALSO.match(found[1])]


@pytest.mark.parametrize("name", PUBLIC)
def test_every_public_name_exists_and_is_described(name):
    package = import_module(name)
    for exported in package.__all__:
        value = getattr(package, exported)
        assert value.__doc__ or (not inspect.isroutine(value) and not inspect.isclass(value)), exported
