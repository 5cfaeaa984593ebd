"""The share of the process's file descriptors that an application's server may take."""

import logging
import os

_logger = logging.getLogger("bftkit.http")


def connection_limit(wanted: int) -> int:
    """Return how many connections a server may hold, and warn if they are fewer than `wanted`.

    Peers may take half of the descriptors, and a node without a free one would fail at its next write.
    """
    limit = os.sysconf("SC_OPEN_MAX") if hasattr(os, "sysconf") else -1  # Windows has no limit
    if not 0 <= (most := limit // 3) < wanted:
        return wanted
    _logger.warning("the limit on open files allows only %d HTTP connections; raise it with `ulimit -n`", most)
    return most
