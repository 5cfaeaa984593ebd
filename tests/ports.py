"""Ports for validators that another process starts."""

import random
import socket
from contextlib import ExitStack, suppress

BLOCK = 8
STARTS = range(16_384, 32_000, BLOCK)
"""Below the ephemeral range, so that no outgoing connection takes a port while its validator restarts."""


def choose_ports(count: int) -> range:
    """Return consecutive free ports, which stay reserved until this process exits.

    The validators need the TCP ports, so a UDP socket on the first port of each block marks the reservation.
    """
    for start in random.SystemRandom().sample(STARTS, len(STARTS)):
        ports = range(start, start + count)
        with suppress(OSError), ExitStack() as stack:
            marks = [stack.enter_context(socket.socket(type=socket.SOCK_DGRAM)) for _ in ports[::BLOCK]]
            for mark, port in zip(marks, ports[::BLOCK], strict=True):
                mark.bind(("127.0.0.1", port))
            for port in ports:
                stack.enter_context(socket.socket()).bind(("127.0.0.1", port))
            for mark in marks:
                mark.detach()
            return ports
    raise OSError(f"there are no {count} consecutive free ports")


def base_port() -> str:
    """Return the first of 16 consecutive ports, which stay reserved until this process exits."""
    return str(choose_ports(16).start)
