"""Ports that no other socket takes before a test binds them, or while their listener restarts."""

import atexit
from contextlib import ExitStack

from bftkit.bench.ports import reserve_ports

_RESERVATIONS = ExitStack()
atexit.register(_RESERVATIONS.close)


def choose_ports(count: int) -> range:
    """Return consecutive free ports, which stay reserved until this process exits."""
    return reserve_ports(count, _RESERVATIONS)


def base_port() -> str:
    """Return the first of 16 consecutive ports, which stay reserved until this process exits."""
    return str(choose_ports(16).start)
