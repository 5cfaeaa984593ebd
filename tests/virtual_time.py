"""Run asynchronous code on a clock that jumps ahead whenever all tasks wait."""

from collections.abc import Awaitable, Callable
from functools import wraps
from typing import Any

import anyio
from trio.testing import MockClock


def run_in_virtual_time[T](function: Callable[..., Awaitable[T]], *arguments: object) -> T:
    """Return the result of the function, under trio, with a clock that begins at zero."""
    return anyio.run(function, *arguments, backend="trio", backend_options={"clock": MockClock(autojump_threshold=0)})


def in_virtual_time(test: Callable[..., Awaitable[None]]) -> Callable[..., None]:
    """Make a test of an asynchronous function, which fails if it does not end."""

    @wraps(test)
    def run(*arguments: Any, **options: Any) -> None:
        async def bounded() -> None:
            with anyio.move_on_after(1_000) as scope:
                await test(*arguments, **options)
            assert not scope.cancelled_caught, "it does not end"

        run_in_virtual_time(bounded)

    return run
