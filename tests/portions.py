"""Which tests run in which session.

`uv run nox` runs the fast tests, `nox -s full` all but the slow ones, and `nox -s thorough` the slow ones.
"""

import re
from collections import Counter
from collections.abc import Iterable, Iterator
from fnmatch import fnmatchcase
from typing import TYPE_CHECKING, Any
from zlib import crc32

import pytest
from msgspec.structs import replace

if TYPE_CHECKING:
    from bftkit.testing.conformance.case import Case

WHOLE_CLUSTERS = (
    *("tests/apps/replicated/", "tests/bench/", "tests/chain/embedding/", "tests/chain/test_", "tests/ops/"),
    *("tests/chain/network/test_budget.py", "tests/chain/network/test_sentries.py"),
)
"""Where tests run whole clusters, so that each of them uses all that depends on the event loop."""

LOOP_IN_A_NAME = re.compile(r"(?<=[\[-])(?:asyncio(?:\+uvloop)?|trio)(?=[\]-])")

NOT_FAST = tuple(
    f"tests/{place}"
    for place in (
        *("apps/abci/", "bench/", "benchmarks/", "cli/bench/", "cli/sim/", "docs/", "examples/", "hostile/"),
        *("mutants/", "outside/", "releases/", "testing/", "test_house.py", "test_public_names.py"),
        *("chain/progress/", "chain/protocol/health/", "chain/protocol/mempool/test_selector.py", "ops/doctor/"),
        *("chain/protocol/sync/", "plugins/test_lagging_member.py"),
        *("chain/test_attacks.py", "chain/test_costs.py", "chain/test_key_failures.py"),
    )
)
"""Tests of tools, documents and conventions, and those that simulate long runs. The fast session imports none."""

LONG_SIMULATIONS = tuple(
    f"tests/{place}"
    for place in (
        *("testing/", "chain/progress/", "chain/protocol/extensions/", "chain/protocol/health/test_health.py"),
        *("chain/protocol/mempool/test_selector.py", "chain/protocol/sync/test_state_sync.py"),
        *("chain/test_costs.py", "chain/test_faults.py", "chain/test_key_failures.py"),
    )
)
"""Where most cases simulate a long run. Unless a test has the mark `quick`, every second of its cases is slow."""

SAMPLE = 20
"""One in so many of the tests with an event loop or a socket is fast."""


SLOW_TIMEOUT_S = 1_800
"""The time limit of a slow test. The deepest searches take minutes of CPU time, and must pass on a busy machine."""

FAST_CPU_S = 1.0
"""The fast session lists the cases that need more CPU time. They are candidates for the mark `full`."""


def is_fast(item: pytest.Item) -> bool:
    """Return whether a case without the mark `fast` belongs to the fast session."""
    marks = {mark.name for mark in item.iter_markers()}
    if marks & {"slow", "full", "processes", "page"} or item.nodeid.startswith(NOT_FAST):
        return False
    return not marks & {"anyio", "network"} or crc32(item.nodeid.encode()) % SAMPLE == 0


def other_loops(items: Iterable[pytest.Item]) -> Iterator[pytest.Item]:
    """Yield each test of a whole cluster on all event loops but one, which its name chooses."""
    variants: dict[str, list[pytest.Item]] = {}
    for item in items:
        if item.nodeid.startswith(WHOLE_CLUSTERS) and not item.get_closest_marker("slow"):
            variants.setdefault(LOOP_IN_A_NAME.sub("", item.nodeid), []).append(item)
    for name, same in variants.items():
        kept = same[crc32(name.encode()) % len(same)]
        yield from (item for item in same if item is not kept)


def other_cases(items: Iterable[pytest.Item]) -> Iterator[pytest.Item]:
    """Yield the cases that the mark `quick` of their test does not name. A mark that names none has no effect."""
    represented, others = set(), []
    for item in items:
        if (mark := item.get_closest_marker("quick")) and not item.get_closest_marker("slow"):
            test, _, case = LOOP_IN_A_NAME.sub("", item.nodeid).removesuffix("]").partition("[")
            if any(fnmatchcase(case.strip("-"), pattern) for pattern in mark.args):
                represented.add(test)
            else:
                others.append((test, item))
    return (item for test, item in others if test in represented)


def second_cases(items: Iterable[pytest.Item]) -> Iterator[pytest.Item]:
    """Yield every second case of each test among the `LONG_SIMULATIONS`."""
    counts: Counter[str] = Counter()
    for item in items:
        marks = {mark.name for mark in item.iter_markers()}
        if item.nodeid.startswith(LONG_SIMULATIONS) and not marks & {"slow", "quick", "page"}:
            counts[test := item.nodeid.partition("[")[0]] += 1
            if counts[test] % 2 == 0:
                yield item


def one_in(step: int, cases: Iterable[Any]) -> list[Any]:
    """Return all cases as parameters of a test; one in so many runs always, the first of them included."""
    return [
        case if number % step == 0 else pytest.param(case, marks=pytest.mark.slow) for number, case in enumerate(cases)
    ]


def briefly(case: Case) -> Case:
    """Return a conformance case whose search gets only the small budget of the larger groups."""
    return replace(case, property=replace(case.property, deep_steps=0))


def one_seed(cases: Iterable[Case]) -> list[Any]:
    """Return conformance cases as parameters of a test, most of them marked as slow.

    Seed 1 runs always. A deep search takes many seconds, so it is slow, and a brief copy runs in its place.
    """
    parameters = []
    for case in cases:
        is_deep = case.members == case.spec.members_needed(1) and case.property.deep_steps > 0
        runs_always = case.seed == 1
        if runs_always and is_deep:
            parameters.append(pytest.param(briefly(case), id=f"brief-{case}"))
        parameters.append(case if runs_always and not is_deep else pytest.param(case, marks=pytest.mark.slow))
    return parameters
