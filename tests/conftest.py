"""Fixtures and hooks that every test file shares."""

import gc
import os
import sys
import time
from collections.abc import Iterator
from importlib.util import find_spec
from pathlib import Path
from typing import Any

import pytest

from bftkit.log_lines import flush_log
from tests.profiles import load_profile

pytest_plugins = ["bftkit.testing.pytest_plugin", "tests.hangs"]

collect_ignore = ["outside", *(() if find_spec("fastapi") else ["examples"])]
"""The nox session of the same name runs each of these directories, because they need more than the `dev` group."""

load_profile()

# A system's settings can hide what a peer may ask of OpenSSL. It reads them at its first use, as do child processes.
os.environ["OPENSSL_CONF"] = os.devnull


def pytest_configure() -> None:
    """Adapt the defaults of macOS: 256 open files, and temporary paths that are too long for Unix sockets."""
    if sys.platform == "darwin":
        from bftkit.platform import raise_open_file_limit

        raise_open_file_limit(10_240)
        os.environ.setdefault("PYTEST_DEBUG_TEMPROOT", "/tmp")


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
    """Mark each case for its session, as `tests/portions.py` describes, and order the cases."""
    from tests.portions import SLOW_TIMEOUT_S, is_fast, other_cases, other_loops, second_cases

    for item in [*other_loops(items), *other_cases(items), *second_cases(items)]:
        item.add_marker(pytest.mark.slow)
    for item in filter(is_fast, items):
        item.add_marker(pytest.mark.fast)
    for item in items:
        if item.get_closest_marker("slow") and not item.get_closest_marker("timeout"):
            item.add_marker(pytest.mark.timeout(SLOW_TIMEOUT_S))
    # The tests of documents are long and mostly wait. At the end of a run, they would leave the other workers idle.
    items.sort(key=lambda item: not item.nodeid.startswith("tests/docs/"))


def pytest_ignore_collect(collection_path: Path, config: pytest.Config) -> bool | None:
    """With `-m fast`, skip the files that have no fast test: each worker would import them."""
    from tests.portions import NOT_FAST

    places = tuple(f"{config.rootpath}/{place}" for place in NOT_FAST)
    return (config.option.markexpr == "fast" and str(collection_path).startswith(places)) or None


@pytest.hookimpl(wrapper=True)
def pytest_runtest_call(item: pytest.Item) -> Iterator[None]:
    """Record the CPU time of each case."""
    began = time.process_time()
    yield
    item.user_properties.append(("cpu_s", time.process_time() - began))


def pytest_terminal_summary(terminalreporter: Any, config: pytest.Config) -> None:
    """List the fast cases that have grown slow. They do not fail, because the machine may be the cause."""
    from tests.portions import FAST_CPU_S

    for report in terminalreporter.getreports("passed") if config.option.markexpr == "fast" else ():
        if (cpu_s := dict(report.user_properties).get("cpu_s", 0)) > FAST_CPU_S:
            terminalreporter.write_line(f"{cpu_s:.1f} s of CPU time, consider the mark `full`: {report.nodeid}")


class _FlushedCapture(pytest.LogCaptureFixture):
    @property
    def handler(self) -> Any:
        flush_log()
        return super().handler


@pytest.fixture
def caplog(caplog: pytest.LogCaptureFixture) -> pytest.LogCaptureFixture:
    """Wait for the thread through which a running validator logs, before each look at the records."""
    caplog.__class__ = _FlushedCapture
    return caplog


@pytest.fixture
def brief_inquiry(monkeypatch: pytest.MonkeyPatch) -> None:
    """Let a validator that is a quorum by itself listen for only one leader timeout when it starts."""
    monkeypatch.setattr("bftkit.chain.protocol.key.inquiry.SILENCE_MS", 0)


@pytest.fixture
def in_empty_directory(tmp_path_factory: pytest.TempPathFactory, monkeypatch: pytest.MonkeyPatch) -> None:
    """Change to a new directory, so that sweeps in parallel tests do not resume from each other's files."""
    monkeypatch.chdir(tmp_path_factory.mktemp("current"))


@pytest.fixture
def page(request: pytest.FixtureRequest, tmp_path: Path) -> Iterator[Any]:
    """Give the `Page` that the test's mark `page` names; the test must run it to its end."""
    from tests.docs.pages import Page

    failed = request.session.testsfailed
    opened = Page(request.node.get_closest_marker("page").args[0], tmp_path)
    yield opened
    opened.close()
    assert not opened.steps or request.session.testsfailed > failed, f"the test has not run {opened.steps[0]}"
