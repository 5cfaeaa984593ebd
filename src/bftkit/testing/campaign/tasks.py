"""Distribute tasks to an executor, and return their results in order."""

from collections import deque
from collections.abc import Callable, Iterable, Iterator
from concurrent.futures import BrokenExecutor, Executor, Future
from itertools import islice

from bftkit.errors import BftkitError

MAX_IN_FLIGHT = 32
"""Maximum number of tasks in flight."""


class CampaignError(BftkitError):
    """Raised when a worker dies during a campaign."""


def map_ordered[P, T, R](
    work: Callable[[P, T], R], plan: P, pieces: Iterable[T], executor: Executor | None
) -> Iterator[R]:
    """Yield the result of each task in order.

    If `executor` is None, the tasks run in this process.

    Raises:
        CampaignError: A worker dies.
    """
    if executor is None:
        yield from (work(plan, piece) for piece in pieces)
        return
    left = iter(pieces)
    running: deque[tuple[T, Future[R]]] = deque()
    current: T | None = None
    try:
        running.extend((piece, executor.submit(work, plan, piece)) for piece in islice(left, MAX_IN_FLIGHT))
        while running:
            current, future = running.popleft()
            result = future.result()
            # Submit the next task before the caller handles this result, so that no worker is idle meanwhile.
            running.extend((piece, executor.submit(work, plan, piece)) for piece in islice(left, 1))
            yield result
    except BrokenExecutor as error:
        first = current.start if isinstance(current, range) else current
        raise CampaignError(f"a worker died; results are missing from task {first} onwards") from error
    finally:
        for _, future in running:
            future.cancel()
