"""What a client needs of an HTTP library."""

from collections.abc import AsyncGenerator
from typing import Final, NamedTuple, Protocol

from bftkit.apps.replicated.client.retry import Attempt, Failure

PING_S: Final = 5.0
"""The time between two pings on an idle WebSocket, in seconds."""

CLOSE_S: Final = 0.5
"""How long closing a WebSocket waits for the node, in seconds."""

CLOSED: Final = Failure("closed", "the client is not open; use it inside its `with` statement")


class Request(NamedTuple):
    """What an attempt sends. With a body, it is a POST, or a WebSocket with a first message."""

    path: str
    body: bytes | None = None
    headers: tuple[tuple[str, str], ...] = ()


class Connections(Protocol):
    """The I/O of a client. It never repeats a request, never follows a redirect, and returns each error as a value."""

    async def sleep(self, seconds: float) -> None:
        """Wait."""

    async def send(self, attempt: Attempt, request: Request) -> bytes | Failure:
        """Make one HTTP request, and return the body of a response with the status 200."""

    def listen(self, attempt: Attempt, request: Request) -> AsyncGenerator[bytes | Failure, None]:
        """Open a WebSocket, and yield its binary messages and then why it has ended."""

    async def close(self) -> None:
        """Close all connections."""
