"""Keep a validator's process healthy, and report when it is not."""

import gc
import logging
import threading
from collections.abc import AsyncIterator, Iterator
from contextlib import asynccontextmanager, contextmanager, suppress
from functools import partial
from os import PathLike
from pathlib import Path

import anyio

from bftkit.chain import Validator
from bftkit.errors import StorageFull, single_error
from bftkit.log_lines import log_event
from bftkit.ops.health import systemd
from bftkit.ops.health.disk_space import DiskSpace
from bftkit.ops.health.watchdog import BEAT_S, Watchdog
from bftkit.ops.polling import poll_in_thread

MEASURE_S = 1.0
"""Interval at which the free disk space is measured."""

_logger = logging.getLogger("bftkit.ops")
_freezing, _freezers = threading.Lock(), set[object]()


@contextmanager
def frozen_heap() -> Iterator[None]:
    """Exclude the existing objects from garbage collection, so that a full collection does not delay a vote.

    They are mostly modules, which live as long as the process. Only the first of several nodes in a process freezes.
    """
    token = object()
    with _freezing:
        if not _freezers:
            gc.freeze()
        _freezers.add(token)
    try:
        yield
    finally:
        with _freezing:
            _freezers.remove(token)
            if not _freezers:
                gc.unfreeze()


def _report_blocked_loop(validator: Validator, seconds: float, stack: str) -> None:
    text = f"the event loop has been blocked for {seconds:g} s, so the node neither votes nor answers"
    validator.record("blocked-loop", text, level="error")
    # The monitor port serves events to anyone, so only the log gets source code.
    log_event(_logger, logging.ERROR, validator.public_key.hex()[:8], "stack", f"the event loop is in:\n{stack}")


async def _beat(watchdog: Watchdog) -> None:
    """Show this watchdog and systemd's that the event loop runs. A chain that is halted is no reason for a restart."""
    period_s = systemd.watchdog_s()
    while True:
        watchdog.beat()
        if period_s:
            systemd.notify("WATCHDOG=1")
        await anyio.sleep(min(BEAT_S, period_s / 4 or BEAT_S))


async def _limit_disk_space(validator: Validator, directory: Path) -> None:
    """Warn whenever the free space has halved below the upper limit, and raise StorageFull below the lower one."""
    measure = partial(DiskSpace.of, directory)
    warned_at: int | None = None

    def is_news(space: DiskSpace) -> bool:
        return warned_at is not None or space.free < space.warn_below

    while True:
        with suppress(OSError):  # the validator's own writes report a disk that has failed
            space = await poll_in_thread(measure, is_news, MEASURE_S)
            if space.free < space.stop_below:
                raise StorageFull(f"the disk of {directory} is almost full ({space}); make room, and start the node")
            if space.free < (space.warn_below if warned_at is None else warned_at // 2):
                warned_at = space.free
                validator.record("disk-low", f"the data directory's disk has {space}", level="warning", free=space.free)
            elif warned_at is not None and space.free > space.warn_below + space.stop_below:
                warned_at = None
                validator.record("disk-recovered", f"the data directory's disk has {space}", free=space.free)
        await anyio.sleep(MEASURE_S)


@asynccontextmanager
async def process_health(validator: Validator) -> AsyncIterator[None]:
    """Watch the event loop and the disk of a running validator, and notify systemd, while the context is open.

    Raises:
        StorageFull: The data directory's disk is almost full. The body is cancelled first.
    """
    watchdog = Watchdog(partial(_report_blocked_loop, validator))
    with frozen_heap(), watchdog.watching(), single_error():
        async with anyio.create_task_group() as tasks:
            tasks.start_soon(_beat, watchdog)
            if isinstance(directory := validator.config.data_dir, str | PathLike):
                tasks.start_soon(_limit_disk_space, validator, Path(directory))
            systemd.notify("READY=1")
            # No STOPPING=1 follows: systemd would then kill a node that only reopens, as after a key rotation.
            yield
            tasks.cancel_scope.cancel()
