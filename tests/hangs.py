"""A pytest plugin that shows where a test has hung under xdist.

pytest-timeout prints the stacks and ends the worker, but xdist discards a worker's output. So the worker writes a file,
which the controller adds to its report of the crash.
"""

import gc
import os
import sys
import tempfile
import threading
import traceback
from collections import Counter
from collections.abc import Iterator
from pathlib import Path
from types import AsyncGeneratorType, CoroutineType
from typing import Any

import pytest

LOG_CHARACTERS = 20_000
_TIMER = pytest.StashKey[threading.Timer]()


def _file(worker: Any) -> Path:
    return Path(tempfile.gettempdir(), "hang-{testrunuid}-{workerid}.txt".format_map(worker.workerinput))


def _awaited(each: Any) -> Any:
    return each.cr_await if type(each) is CoroutineType else each.ag_await


def _chain(each: Any) -> Iterator[str]:
    while type(each) in (CoroutineType, AsyncGeneratorType):
        if frame := each.cr_frame if type(each) is CoroutineType else each.ag_frame:
            yield f'  File "{frame.f_code.co_filename}", line {frame.f_lineno}, in {frame.f_code.co_qualname}\n'
        each = _awaited(each)


def _describe(config: pytest.Config) -> Iterator[str]:
    """List the threads, the suspended coroutines of any event loop, and the end of the log."""
    for identifier, frame in sys._current_frames().items():
        if identifier != threading.get_ident():
            yield "Thread:\n" + "".join(traceback.format_stack(frame, limit=12))
    waiting = [
        each for each in gc.get_objects() if type(each) in (CoroutineType, AsyncGeneratorType) and _awaited(each)
    ]
    inner = {id(_awaited(each)) for each in waiting}
    for chain, count in Counter("".join(_chain(each)) for each in waiting if id(each) not in inner).items():
        yield f"Awaiting ({count}):\n{chain}"
    if logs := config.pluginmanager.get_plugin("logging-plugin"):
        yield "Log:\n" + logs.report_handler.stream.getvalue()[-LOG_CHARACTERS:]


@pytest.hookimpl(optionalhook=True)
def pytest_timeout_set_timer(item: pytest.Item, settings: Any) -> bool | None:
    """In a worker, replace the timer of pytest-timeout."""

    def give_up() -> None:
        try:
            text = "\n".join([f"Timeout after {settings.timeout:g} s", *_describe(item.config)])
            _file(item.config).write_text(text, encoding="utf-8", errors="replace")
        finally:
            os._exit(1)

    if not hasattr(item.config, "workerinput") or settings.method != "thread":
        return None
    item.stash[_TIMER] = timer = threading.Timer(settings.timeout, give_up)
    timer.start()
    return True


@pytest.hookimpl(optionalhook=True)
def pytest_timeout_cancel_timer(item: pytest.Item) -> None:
    """Stop that timer."""
    if timer := item.stash.get(_TIMER, None):
        timer.cancel()
        timer.join()


@pytest.hookimpl(optionalhook=True)
def pytest_handlecrashitem(report: Any) -> None:
    """Add the worker's file to the report, if it has written one."""
    if (file := _file(report.node)).exists():
        report.longrepr = f"{report.longrepr}\n{file.read_text(encoding='utf-8')}"
        file.unlink()
