"""What a process owes to its service manager: its state, signs of life, and to survive SIGHUP. See sd_notify(3)."""

import logging
import os
import signal
import socket
from collections.abc import Awaitable, Callable, Iterator
from contextlib import contextmanager

import anyio
import anyio.lowlevel

from bftkit.host.log_lines import log_event
from bftkit.host.platform import require_posix

_LOGGER = logging.getLogger("bftkit.process")


def notify(name: str, **states: object) -> bool:
    """Send states, such as ``READY=1``, for the process with this name; return whether it has a service manager."""
    if address := os.environ.get("NOTIFY_SOCKET", ""):
        # A line break in a text, which may quote a peer, would begin another state. systemd drops long messages.
        text = "\n".join(f"{key}={' '.join(str(value).split())[:800]}" for key, value in states.items())
        try:
            with socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM) as manager:
                manager.setblocking(False)
                manager.sendto(text.encode(errors="replace"), "\0" + address[1:] if address[0] == "@" else address)
        except OSError as error:
            log_event(_LOGGER, logging.WARNING, name, "not_notified", f"cannot notify systemd at {address}: {error}")
    return bool(address)


def watchdog_s() -> float:
    """Return the seconds without a sign of life after which the service manager ends this process; 0 if never."""
    period, own = os.environ.get("WATCHDOG_USEC", ""), str(os.getpid())
    return int(period) / 1e6 if period.isdecimal() and os.environ.get("WATCHDOG_PID", own) == own else 0


async def feed_watchdog(name: str, check: Callable[[], Awaitable[None]] = anyio.lowlevel.checkpoint) -> None:
    """Send signs of life for as long as the event loop turns and `check` returns; end at once without a watchdog."""
    while (period_s := watchdog_s()) and notify(name, WATCHDOG=1):
        await anyio.sleep(period_s / 4)
        await check()


@contextmanager
def ignoring_sighup() -> Iterator[None]:
    """Ignore SIGHUP, which would end the process, until a handler is set or the context ends."""
    require_posix("running a server")
    before = signal.signal(signal.SIGHUP, signal.SIG_IGN)
    try:
        yield
    finally:
        signal.signal(signal.SIGHUP, before)
