"""Ports for nodes that other processes run."""

import random
import socket
from contextlib import ExitStack, suppress

from bftkit.errors import NotReady

_BLOCK = 8
_STARTS = range(16_384, 32_000, _BLOCK)
"""Below the ephemeral range, so that no outgoing connection takes a port while its node restarts."""


def reserve_ports(count: int, stack: ExitStack) -> range:
    """Return consecutive free TCP ports, which this function gives to no other caller until the stack closes.

    The nodes need the TCP ports, so a UDP socket on the first port of each block marks the reservation.

    Raises:
        NotReady: There are no such ports.
    """
    for first in random.SystemRandom().sample(_STARTS, len(_STARTS)):
        ports = range(first, first + count)
        with suppress(OSError), ExitStack() as marks:
            for port in ports[::_BLOCK]:
                marks.enter_context(socket.socket(type=socket.SOCK_DGRAM)).bind(("127.0.0.1", port))
            for port in ports:
                with socket.socket() as trial:
                    trial.bind(("127.0.0.1", port))
            stack.enter_context(marks.pop_all())
            return ports
    raise NotReady(f"this machine has no {count} consecutive free ports")
