"""Notify systemd of a node's start and of its liveness. See sd_notify(3)."""

import os
import socket
from contextlib import suppress


def notify(state: str) -> None:
    """Send an assignment such as ``READY=1`` to systemd, if that has started this process. This never blocks."""
    if address := os.environ.get("NOTIFY_SOCKET"):
        # If the message is lost, systemd's own timeout reports that.
        with suppress(OSError), socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM) as manager:
            manager.setblocking(False)
            manager.sendto(state.encode(), "\0" + address[1:] if address[0] == "@" else address)


def watchdog_s() -> float:
    """Return the time without ``WATCHDOG=1`` after which systemd kills this process, or 0 if it never does."""
    period, own = os.environ.get("WATCHDOG_USEC", ""), str(os.getpid())
    return int(period) / 1e6 if period.isdecimal() and os.environ.get("WATCHDOG_PID", own) == own else 0
