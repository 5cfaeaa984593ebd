"""The engine that `bftkit engine new` writes, optionally with changed rules."""

import sys
from functools import cache
from hashlib import sha256
from importlib.resources import files
from string import Template
from types import ModuleType

from bftkit.core.engine import EngineSpec


def fixed_leader_source(*edits: tuple[str, str]) -> str:
    """Render the module. Each edit replaces a string that occurs exactly once."""
    template = (files("bftkit.testing.template") / "crash" / "engine.py.in").read_text(encoding="utf-8")
    source = Template(template).substitute(name="fixed")
    for old, new in edits:
        assert source.count(old) == 1, f"{old!r} occurs {source.count(old)} times in the template"
        source = source.replace(old, new)
    return source


@cache
def fixed_leader_spec(*edits: tuple[str, str]) -> EngineSpec:
    """Run the edited template as a module of its own, and return its engine."""
    module = ModuleType(f"bftkit_fixed_{sha256(repr(edits).encode()).hexdigest()[:8]}")
    sys.modules[module.__name__] = module
    exec(fixed_leader_source(*edits), vars(module))
    return module.bftkit_engine()
