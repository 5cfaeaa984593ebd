"""Handle Ctrl-C and SIGTERM: clean up, and print what may still happen."""

import signal
from collections.abc import Awaitable, Callable, Iterator
from contextlib import contextmanager, suppress
from types import FrameType

from bftkit.errors import BftkitError
from bftkit.host.platform import STOP_SIGNALS

CHANGE_INTERRUPTED = "the cluster may still make the requested change; `bftkit engine cancel` cancels it"
"""Message shown when a reconfiguration command is interrupted."""


class Interrupted(BftkitError):
    """The user stopped this process after it had sent a request, which may still take effect."""


@contextmanager
def explain_interruption(outcome: str) -> Iterator[None]:
    """Turn a `KeyboardInterrupt` into `Interrupted` with a message about what may still happen."""
    try:
        yield
    except KeyboardInterrupt:
        raise Interrupted(f"stopped; {outcome}") from None


@contextmanager
def ends_on_signals() -> Iterator[None]:
    """Raise `KeyboardInterrupt` on the first termination signal. Ignore later signals so that cleanup finishes."""
    before = {number: signal.signal(number, _interrupt) for number in _handled_signals()}
    try:
        yield
    finally:
        for number, handler in before.items():
            signal.signal(number, handler)


def _handled_signals() -> list[signal.Signals]:
    """Return `STOP_SIGNALS`, without SIGHUP if the process runs under `nohup`."""
    return [each for each in STOP_SIGNALS if each.name != "SIGHUP" or signal.getsignal(each) != signal.SIG_IGN]


@contextmanager
def until_signal() -> Iterator[None]:
    """Like `ends_on_signals`, but treat the signal as a normal exit. For commands that run indefinitely."""
    with ends_on_signals(), suppress(KeyboardInterrupt):
        yield


def run_until_signal(function: Callable[[], Awaitable[None]]) -> None:
    """Run an async function inside `ends_on_signals`. A signal cancels it and then raises `KeyboardInterrupt`.

    Raising the exception inside one task would prevent the other tasks from cleaning up.
    """
    import anyio  # imported here so that `bftkit --help` does not load an event loop

    received: list[int] = []

    async def run() -> None:
        async def cancel_on_signal() -> None:
            received.append(await anext(signals))
            tasks.cancel_scope.cancel()

        with anyio.open_signal_receiver(*_handled_signals()) as signals:
            async with anyio.create_task_group() as tasks:
                tasks.start_soon(cancel_on_signal)
                await function()
                tasks.cancel_scope.cancel()

    try:
        anyio.run(run)
    except ExceptionGroup as group:
        error: Exception = group
        while isinstance(error, ExceptionGroup):
            error = error.exceptions[0]  # the first one caused the others
        raise error from None
    if received:
        _interrupt(received[0], None)


def _interrupt(number: int, frame: FrameType | None) -> None:
    for stopping in STOP_SIGNALS:
        signal.signal(stopping, signal.SIG_IGN)
    raise KeyboardInterrupt(number)
