"""What a client needs of an HTTP library."""

from collections.abc import AsyncGenerator
from typing import Final, NamedTuple, Protocol

from bftkit.apps.replicated.client.retry import Attempt, Failure
from bftkit.apps.replicated.execution.limits import MAX_RESULT_BYTES

PING_S: Final = 5.0
"""The time between two pings on an idle WebSocket, in seconds."""

CLOSE_S: Final = 0.5
"""How long closing a WebSocket waits for the node, in seconds."""

MAX_RESPONSE_BYTES: Final = MAX_RESULT_BYTES + (1 << 20)
"""The size of a response or a message, which has room for the longest result that any chain allows."""

TOO_LONG: Final = Failure("lost", "the response is too long")

CLOSED: Final = Failure("closed", "the client is not open; use it inside its `with` statement")


class Request(NamedTuple):
    """What an attempt sends. With a body, it is a POST, or a WebSocket with a first message."""

    path: str
    body: bytes | None = None
    headers: tuple[tuple[str, str], ...] = ()
    is_command: bool = False

    def headers_within(self, timeout_s: float) -> dict[str, str]:
        """Return the headers of an attempt. The node's answer must come a little before the attempt ends."""
        return dict(self.headers) | {"Bftkit-Timeout": str(max(1, int(900 * timeout_s)))}


class Connections(Protocol):
    """The I/O of a client. It never repeats a request, never follows a redirect, and returns each error as a value.

    A node may lie, so nothing is decompressed, and an attempt's timeout covers the whole response.
    """

    async def sleep(self, seconds: float) -> None:
        """Wait."""

    async def send(self, attempt: Attempt, request: Request) -> bytes | Failure:
        """Make one HTTP request, and return the body of a response with the status 200."""

    def listen(self, attempt: Attempt, request: Request) -> AsyncGenerator[bytes | Failure]:
        """Open a WebSocket, and yield its binary messages and then why it has ended."""

    async def close(self) -> None:
        """Close all connections."""
