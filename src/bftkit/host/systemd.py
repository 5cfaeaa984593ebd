"""Integration with systemd: status notifications, watchdog heartbeats and SIGHUP.

See sd_notify(3).
"""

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
    """Send assignments such as ``READY=1`` to systemd, and return whether a notification socket is configured.

    A failure to send is logged as a warning of the node `name`.
    """
    if address := os.environ.get("NOTIFY_SOCKET", ""):
        # Values may quote a peer, so remove newlines, which would start a new assignment. Also truncate them, because
        # systemd drops long messages.
        text = "\n".join(f"{key}={' '.join(str(value).split())[:800]}" for key, value in states.items())
        try:
            with socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM) as manager:
                manager.setblocking(False)
                manager.sendto(text.encode(errors="replace"), "\0" + address[1:] if address[0] == "@" else address)
        except OSError as error:
            log_event(_LOGGER, logging.WARNING, name, "not_notified", f"cannot notify systemd at {address}: {error}")
    return bool(address)


def watchdog_s() -> float:
    """Return systemd's watchdog timeout for this process in seconds, or 0 if the watchdog is disabled."""
    period, own = os.environ.get("WATCHDOG_USEC", ""), str(os.getpid())
    return int(period) / 1e6 if period.isdecimal() and os.environ.get("WATCHDOG_PID", own) == own else 0


async def feed_watchdog(name: str, check: Callable[[], Awaitable[None]] = anyio.lowlevel.checkpoint) -> None:
    """Send periodic watchdog heartbeats, awaiting `check` between them.

    This function returns immediately if the watchdog is disabled.
    """
    while (period_s := watchdog_s()) and notify(name, WATCHDOG=1):
        await anyio.sleep(period_s / 4)
        await check()


@contextmanager
def ignoring_sighup() -> Iterator[None]:
    """Keep SIGHUP from terminating the process until a handler is installed or the block exits."""
    require_posix("running a server")
    before = signal.signal(signal.SIGHUP, signal.SIG_IGN)
    try:
        yield
    finally:
        signal.signal(signal.SIGHUP, before)
