"""No message of the library reaches a result, an event or a state root."""

import ast
import json
import subprocess
import sys
from collections.abc import Iterator
from functools import cache
from typing import Any

import pytest

from bftkit.apps.replicated import ErrorCode
from bftkit.apps.replicated.execution.results import CommandFailure
from tests.house.sources import ROOT, check, product
from tests.wording.workload import trace

REPLICATED = tuple(f"bftkit.apps.replicated.{name}" for name in ("batteries", "execution", "model", "proofs", "state"))
"""The packages whose code a replica runs in a block or a query."""

MAY_USE_SENTENCES = (
    # These format codes.
    "error_classes.rebuild_rejection",
    "error_codes.rejection",
    "results.error",
    # These serve tools and the program around a node.
    ".require_compatible",
    "lookup.usable",
    "table._scan",
    "table.advance",
    "timers.insert",
)


@cache
def reworded_trace() -> Any:
    command = [sys.executable, "-m", "tests.wording.reworded"]
    return json.loads(subprocess.run(command, cwd=ROOT, stdout=subprocess.PIPE, check=True).stdout)


@pytest.mark.full
def test_rewording_every_message_changes_no_hash():
    original, reworded = trace(), reworded_trace()
    assert original["hashes"] == reworded["hashes"]
    assert [code for code in ErrorCode if original["messages"][code] == reworded["messages"][code]] == []
    assert len(set(original["provoked"])) > 0.8 * len(ErrorCode), "the workload no longer provokes the errors"


def calls() -> Iterator[tuple[str, str, ast.Call]]:
    """Yield the place, the callee and the node of each call in a function of the replicated packages."""
    for source in (each for each in product() if each.package.startswith(REPLICATED)):
        for function in (each for each in source.nodes if isinstance(each, ast.FunctionDef)):
            for node in (each for each in ast.walk(function) if isinstance(each, ast.Call)):
                yield f"{source.module}.{function.name}", ast.unparse(node.func), node


def is_prose(node: ast.AST) -> bool:
    if isinstance(node, ast.Constant):
        return isinstance(node.value, str) and " " in node.value.removeprefix(", ")
    name = getattr(node, "id", None) or getattr(node, "attr", "")
    return name.endswith(("problem", "reason", "title", "repr", "excess", "shown_key")) or name in ("error", "shown")


@pytest.mark.full
def test_replicated_code_refuses_only_with_codes():
    found = []
    for place, callee, node in calls():
        if callee == "Rejected":
            if not place.endswith(MAY_USE_SENTENCES) and ".samples." not in place:
                found.append(place)
        elif callee in ("rejection", "CommandFailure") and not place.endswith(".failure_of"):
            found += [place for each in ast.walk(node) if is_prose(each)]
    check(found, "Replicas compare results: use `rejection` with an `ErrorCode`, names and numbers.")


@pytest.mark.parametrize("code", ["bftkit.from_a_later_release", ErrorCode.ROW_TOO_LARGE.value])
def test_a_code_that_cannot_be_formatted_is_shown_as_it_is(code):
    assert CommandFailure("", "", (code,), ("a",)).reason == f"{code}(a)"
