"""Fixtures and profiles that every test file shares."""

from __future__ import annotations

import gc
import os
from collections.abc import Iterator
from importlib.util import find_spec
from pathlib import Path
from typing import Any

import pytest
from hypothesis import HealthCheck, settings

pytest_plugins = ["bftkit.testing.pytest_plugin"]

collect_ignore = [
    folder for folder, needed in (("examples", "fastapi"), ("outside", "playwright")) if not find_spec(needed)
]
"""These folders need the dependency group of the same name, which the nox session of that name installs."""

settings.register_profile("ci", derandomize=True, deadline=None, print_blob=True)
settings.register_profile("explore", deadline=None, max_examples=2_000, suppress_health_check=[HealthCheck.too_slow])
settings.load_profile(os.environ.get("HYPOTHESIS_PROFILE", "ci"))


def pytest_collection(session: pytest.Session) -> None:
    """Collect garbage rarely while the tests are imported: by default it takes a quarter of the time."""
    gc.set_threshold(1_000_000, 20, 100)


def pytest_collection_finish(session: pytest.Session) -> None:
    """Let the collector of garbage look at what tests make, and never again at thousands of tests."""
    gc.collect()
    gc.freeze()
    gc.set_threshold(50_000, 20, 100)


BACKENDS = [
    pytest.param(("asyncio", {"use_uvloop": False}), id="asyncio"),
    pytest.param(
        ("asyncio", {"use_uvloop": True}),
        id="asyncio+uvloop",
        marks=pytest.mark.skipif(find_spec("uvloop") is None, reason="uvloop is not installed"),
    ),
    pytest.param(("trio", {}), id="trio"),
]


@pytest.fixture(params=BACKENDS, scope="module")
def anyio_backend(request: pytest.FixtureRequest) -> tuple[str, dict[str, Any]]:
    """Run a test marked `anyio` on every event loop that the library supports."""
    backend: tuple[str, dict[str, Any]] = request.param
    return backend


@pytest.hookimpl(tryfirst=True)
def pytest_collection_modifyitems(items: list[pytest.Item]) -> None:
    """Mark the repetitions of a test as slow."""
    from tests.portions import other_cases, other_loops

    for item in [*other_loops(items), *other_cases(items)]:
        item.add_marker(pytest.mark.slow)


@pytest.fixture
def page(request: pytest.FixtureRequest, tmp_path: Path) -> Iterator[Any]:
    """Give the `Page` that the test's mark `page` names; the test must run it to its end."""
    from tests.docs.pages import Page

    failed = request.session.testsfailed
    opened = Page(request.node.get_closest_marker("page").args[0], tmp_path)
    yield opened
    opened.close()
    assert not opened.steps or request.session.testsfailed > failed, f"the test has not run {opened.steps[0]}"
