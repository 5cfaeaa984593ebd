"""What `bftkit.testing` exports: each name is what it seems to be."""

from __future__ import annotations

import ast
import inspect
import pkgutil
import subprocess
import sys

from bftkit import testing


def test_every_name_is_listed_in_each_of_the_three_places():
    assert set(testing._HOMES) == set(testing.__all__)
    imported = {
        alias.name
        for node in ast.walk(ast.parse(inspect.getsource(testing)))
        if isinstance(node, ast.ImportFrom) and (node.module or "").startswith("bftkit.testing.")
        for alias in node.names
    }
    assert imported == set(testing.__all__)


def test_no_name_is_hidden_by_a_module_of_the_same_name():
    modules = {each.name for each in pkgutil.iter_modules(testing.__path__)}
    assert modules & set(testing.__all__) == set()


def test_importing_the_kit_loads_none_of_it():
    program = "import bftkit.testing, sys; print(*(name for name in sys.modules if name.startswith('bftkit.testing.')))"
    done = subprocess.run([sys.executable, "-c", program], capture_output=True, text=True, check=True)
    assert done.stdout.split() == []
