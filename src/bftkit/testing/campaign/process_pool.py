"""A pool of spawned worker processes that ignore Ctrl-C and exit with their parent.

Each worker has its own hash seed, which helps to expose dependencies on set iteration order.
"""

import gc
import os
import signal
import threading
from collections.abc import Callable, Iterator
from concurrent.futures import Future, ProcessPoolExecutor
from contextlib import contextmanager, suppress
from multiprocessing import get_context
from multiprocessing.connection import Connection

from bftkit.platform import MAX_POOL_WORKERS, block_sigint

ALLOCATIONS = 50_000
"""Garbage collection threshold for worker processes.

The threshold is high because a simulation's reference cycles stay alive until the simulation ends.
"""

ENDED = 1
"""Exit code of a worker whose parent has closed the pool or died."""


@contextmanager
def worker_pool(jobs: int, prepare: Callable[[], object] = tuple) -> Iterator[ProcessPoolExecutor]:
    """Open a pool of worker processes.

    Each worker calls `prepare`, which must be importable, and then freezes its garbage collector. If the body of the
    `with` statement raises or this process is killed, the workers exit immediately.
    """
    context = get_context("spawn")
    reader, writer = context.Pipe(duplex=False)
    pool = _Pool(min(jobs, MAX_POOL_WORKERS), mp_context=context, initializer=_begin, initargs=(reader, prepare))
    try:
        yield pool
    except BaseException:
        # Closing the pipe stops the workers immediately; `shutdown` alone would wait for their current calls.
        writer.close()
        raise
    finally:
        pool.shutdown(cancel_futures=True)
        writer.close()
        reader.close()


class _Pool(ProcessPoolExecutor):
    """A process pool that starts workers with SIGINT blocked, so that Ctrl-C cannot interrupt their startup."""

    def submit[**P, T](self, function: Callable[P, T], /, *args: P.args, **kwargs: P.kwargs) -> Future[T]:
        """Submit a call with SIGINT blocked, so that any newly started worker inherits the signal mask."""
        before = block_sigint(True)
        try:
            return super().submit(function, *args, **kwargs)
        finally:
            block_sigint(before)


def _begin(lifeline: Connection, prepare: Callable[[], object]) -> None:
    """Initialise a worker process."""
    signal.signal(signal.SIGINT, signal.SIG_IGN)
    # From here on the worker ignores SIGINT, so it need not stay blocked.
    block_sigint(False)
    threading.Thread(target=_end_with, args=(lifeline,), name="lifeline", daemon=True).start()
    prepare()
    gc.collect()
    gc.freeze()
    gc.set_threshold(ALLOCATIONS)


def _end_with(lifeline: Connection) -> None:
    """Exit when the parent closes its end of the pipe, or dies."""
    with suppress(BrokenPipeError):  # how Windows reports the closed pipe
        lifeline.poll(None)
    os._exit(ENDED)
