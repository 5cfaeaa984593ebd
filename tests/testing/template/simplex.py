"""The engine that `bftkit engine new --byzantine` writes, optionally with changed rules."""

import atexit
import sys
from collections.abc import Iterable
from functools import cache
from hashlib import sha256
from importlib import import_module
from importlib.resources import files
from pathlib import Path
from string import Template
from tempfile import TemporaryDirectory

from bftkit.core.engine import EngineSpec

MODULES = ("messages", "state", "protocol", "engine")

FINALIZE_AFTER_NULLIFY = ('finalize &= ("nullify", view) not in self.votes', "")
"""The edit that removes the central safety rule."""


def simplex_sources(*edits: tuple[str, str]) -> dict[str, str]:
    """Render the modules. Each edit replaces a string that occurs exactly once in all of them."""
    directory = files("bftkit.testing.template") / "byzantine"
    templates = {name: (directory / f"{name}.py.in").read_text(encoding="utf-8") for name in MODULES}
    return edited({name: Template(text).substitute(name="simplex") for name, text in templates.items()}, edits)


def edited(sources: dict[str, str], edits: Iterable[tuple[str, str]]) -> dict[str, str]:
    """Apply edits to modules. Each replaces a string that occurs exactly once in all of them."""
    for old, new in edits:
        count = sum(text.count(old) for text in sources.values())
        assert count == 1, f"{old!r} occurs {count} times"
        sources = {name: text.replace(old, new) for name, text in sources.items()}
    return sources


def imported(engine: str, sources: dict[str, str]) -> EngineSpec:
    """Import modules as a package of their own, and return the engine of the module `engine`.

    The package is on disk and on `sys.path`, so that the kit's second interpreter can import it too.
    """
    directory = TemporaryDirectory()
    atexit.register(directory.cleanup)
    package = Path(directory.name, f"bftkit_{engine}_{sha256(repr(sorted(sources.items())).encode()).hexdigest()[:8]}")
    package.mkdir()
    for name, text in {"__init__": "", **sources}.items():
        (package / f"{name}.py").write_text(text, encoding="utf-8")
    sys.path.append(directory.name)
    return import_module(f"{package.name}.engine").bftkit_engine()


@cache
def simplex_spec(*edits: tuple[str, str]) -> EngineSpec:
    """Return the engine of the edited template."""
    return imported("simplex", simplex_sources(*edits))
