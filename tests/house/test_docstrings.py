"""The docstring linter finds each missing section."""

import ast

import pytest

from bftkit import Cluster, Validator
from tests.house.docstrings import problems, public_callables

FUNCTION = ast.parse("def get(self, key: str) -> int: raise KeyError(key)").body[0]
DOCSTRING = "Read.\n\nArgs:\n    key: A key.\n\nReturns:\n    Its value.\n\nRaises:\n    KeyError: It is absent."


@pytest.mark.parametrize("word", ["Args", "key:", "Returns", "Raises", "KeyError"])
def test_an_omission_is_found(word):
    assert not list(problems(FUNCTION, DOCSTRING))
    assert len(list(problems(FUNCTION, DOCSTRING.replace(word, "Other")))) == 1


def test_class_methods_and_inherited_methods_are_public():
    assert {Cluster.in_memory.__func__, Validator.status} <= dict(public_callables()).keys()
