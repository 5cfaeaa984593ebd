"""Run the workload with a library in which every string that contains words is reworded, and print its trace."""

import ast
import json
import re
import sys
from importlib.machinery import SourceFileLoader
from types import CodeType

_SPACE_AT_A_WORD = re.compile("(?<=[a-z]) (?![|])|(?<![|,]) (?=[a-z])")
_NOT_MESSAGES = {"depth ", "library rows"}
"""A part of a message of Python that the library parses, and the domain label of a digest."""
_get_code = SourceFileLoader.get_code


def reworded_code(loader: SourceFileLoader, name: str) -> CodeType | None:
    if name.partition(".")[0] != "bftkit":
        return _get_code(loader, name)
    tree = ast.parse(loader.get_data(loader.path))
    for node in ast.walk(tree):
        if isinstance(node, ast.Constant) and isinstance(node.value, str) and node.value not in _NOT_MESSAGES:
            node.value = _SPACE_AT_A_WORD.sub(" indeed ", node.value)
    return compile(tree, loader.path, "exec")


if __name__ == "__main__":
    SourceFileLoader.get_code = reworded_code  # type: ignore[method-assign, assignment]
    from tests.wording.workload import trace

    json.dump(trace(), sys.stdout)
