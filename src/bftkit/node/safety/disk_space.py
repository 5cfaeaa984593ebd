"""Measure disk usage so that the replica can limit the size of its log (`replica.sync.log_budget`)."""

import shutil
from collections.abc import Callable
from contextlib import suppress
from pathlib import Path

import anyio
import anyio.to_thread

from bftkit.errors import StorageError
from bftkit.host.clock import Clock
from bftkit.host.embedding.ticks import to_next_tick_s
from bftkit.host.storage.wal.log import SEGMENT_BYTES
from bftkit.node.disk import ReplicaDisk
from bftkit.node.driver import MemberDriver
from bftkit.replication.replica.inputs import DiskMeasured
from bftkit.replication.replica.sync.log_budget import SEGMENTS

MEASURE_EVERY_S = 0.5


def free_bytes_in(directory: Path) -> int:
    """Return the bytes available to unprivileged users on a directory's file system.

    Raises:
        OSError: The file system cannot be queried.
    """
    return shutil.disk_usage(directory).free


async def measure_disk(
    free_bytes: Callable[[], int] | None, disk: ReplicaDisk, driver: MemberDriver, clock: Clock
) -> None:
    """Report disk usage to the replica periodically, until cancelled.

    After each measurement, the log's segment size is adjusted to the current log size limit.
    """
    limiter = anyio.CapacityLimiter(1)

    def fit_segments() -> None:
        disk.log.segment_bytes = min(SEGMENT_BYTES, driver.replica.log_budget.limit // SEGMENTS)

    fit_segments()
    while free_bytes is not None:
        # The last measurement stays valid if a snapshot is removed meanwhile. The log reports a disk that fails.
        with suppress(OSError, StorageError):
            free, snapshots = await anyio.to_thread.run_sync(
                lambda: (free_bytes(), disk.state.total_bytes()), abandon_on_cancel=True, limiter=limiter
            )
            measured = DiskMeasured(clock.now_ms(), free, disk.log.total_bytes, snapshots)
            driver.handle(measured)
        fit_segments()  # before sleeping, because one large segment could fill a nearly full disk
        await anyio.sleep(to_next_tick_s(MEASURE_EVERY_S))
