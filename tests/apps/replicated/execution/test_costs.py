"""The cost of executing typed commands from independent callers, in Python calls."""

import sys

import pytest

from bftkit import Caller
from bftkit.apps.replicated import BlockHeader, Limits, encode_call
from bftkit.apps.replicated.batteries.dictionary import Dict
from bftkit.apps.replicated.execution.results import Result
from bftkit.core.ids import canonical
from tests.apps.replicated.model.hosted import Hosted


def calls_per_command(member: Hosted, callers: int, heights: range) -> float:
    """Execute and hash blocks with one `Dict.put` per caller, and count the Python calls without the stack padding."""
    blocks = [
        [(Caller("acme", str(each)), encode_call(Dict.put, f"key{each}", f"{height:128}")) for each in range(callers)]
        for height in heights
    ]
    calls, previous, results = 0, sys.getprofile(), [list[Result]() for _ in heights]

    def count(frame, event, argument):
        nonlocal calls
        calls += event == "call" and frame.f_code.co_name != "_descend"

    member.commit()
    sys.setprofile(count)
    try:
        for height, block, own in zip(heights, blocks, results, strict=True):
            member.runner.run(BlockHeader(height), 1, Limits(), block, own)
        member.machine.rows.flush()
    finally:
        sys.setprofile(previous)
    assert results == [[canonical(None)] * callers] * len(heights)
    return calls / callers / len(heights)


@pytest.mark.parametrize(("callers", "blocks", "budget"), [(1, 50, 100), (40, 6, 62)])
def test_a_command_stays_within_its_budget(callers, blocks, budget):
    member = Hosted(Dict)
    calls_per_command(member, callers, range(1, 2))
    assert calls_per_command(member, callers, range(2, 2 + blocks)) <= budget
