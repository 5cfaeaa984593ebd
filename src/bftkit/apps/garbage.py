"""Free the requests and responses that reference cycles keep after an HTTP server has finished with them."""

import gc

COLLECTION_BYTES = 64 << 20
"""The size of the requests and responses after which a server collects garbage."""


class Garbage:
    """Runs Python's collector by a server's traffic.

    Uvicorn's closed connections, WebSockets and exceptions keep their data in reference cycles. The collector's own
    schedule counts objects and not bytes, so a peer that sends large messages could leave gigabytes between two runs.
    """

    def __init__(self) -> None:
        self._bytes = 0

    def add(self, size: int) -> None:
        """Count bytes that may end up in a cycle."""
        self._bytes += size

    def collect_if_due(self) -> None:
        """Collect all generations if enough bytes have been counted since the last time."""
        if self._bytes > COLLECTION_BYTES:
            self._bytes = 0
            gc.collect()
