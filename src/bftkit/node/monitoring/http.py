"""The HTTP endpoints for health probes and Prometheus: `/livez`, `/readyz` and `/metrics`."""

import logging
import socket
from collections.abc import Awaitable, Callable
from typing import TypeVar

import anyio
from anyio import TASK_STATUS_IGNORED
from anyio.abc import SocketStream, TaskStatus

from bftkit.host.log_lines import log_event
from bftkit.host.network.authenticator import NoHandshake
from bftkit.host.network.connection import close_stream
from bftkit.host.network.listener import ADDRESS_POLL_S, AddressMissing, Refusals, accept_all, listening, stream_of
from bftkit.host.network.socket_stream import DirectStream

T = TypeVar("T")

_LOGGER = logging.getLogger("bftkit.node")

REQUEST_BYTES = 8192
"""Maximum size of the request line and headers."""

REQUEST_TIMEOUT_S = 5.0
"""Timeout for reading a request and sending the response."""

_METRICS_TYPE = "text/plain; version=0.0.4; charset=utf-8"


class MonitoringServer:
    """A minimal HTTP server for the monitoring endpoints.

    The server handles one GET or HEAD request per connection.
    """

    def __init__(
        self,
        listen_address: str,
        page: Callable[[], bytes | Awaitable[bytes]],
        why_not_live: Callable[[], str | Awaitable[str]],
        why_not_ready: Callable[[], str | Awaitable[str]],
        node: str = "",
    ) -> None:
        """Configure the server to listen at "host:port".

        `page` renders the metrics. Each probe callback returns a failure reason, or an empty string if healthy.
        """
        self._listen_address = listen_address
        self._page = page
        self._probes = {b"/livez": why_not_live, b"/readyz": why_not_ready}
        self._node = node

    async def run(self, *, task_status: TaskStatus[None] = TASK_STATUS_IGNORED) -> None:
        """Serve HTTP requests until cancelled.

        If the address is not yet assigned to this machine, the server keeps trying to bind it.

        Raises:
            ConfigurationError: The address is in use.
        """
        is_waiting = False
        while True:
            try:
                async with listening(self._listen_address) as listeners, anyio.create_task_group() as tasks:
                    for listener in listeners:
                        tasks.start_soon(
                            accept_all, listener, lambda one, _: tasks.start_soon(self._serve, one), Refusals()
                        )
                    task_status.started()
            except AddressMissing as error:
                if not is_waiting:
                    log_event(
                        _LOGGER, logging.WARNING, self._node, "waits_for_address", f"{error}; will retry for metrics"
                    )
                task_status.started()
                is_waiting, task_status = True, TASK_STATUS_IGNORED
                await anyio.sleep(ADDRESS_POLL_S)

    async def _serve(self, accepted: socket.socket) -> None:
        try:
            stream = await stream_of(accepted)
        except NoHandshake:
            return
        opened: SocketStream | DirectStream = stream
        try:
            opened = DirectStream(stream)
            with anyio.move_on_after(REQUEST_TIMEOUT_S):
                await opened.send(await self._answer(await _read_head(opened)))
        except (OSError, anyio.EndOfStream, anyio.BrokenResourceError, anyio.ClosedResourceError):
            return  # the client has closed the connection
        finally:
            with anyio.CancelScope(shield=True):
                await close_stream(opened)

    async def _answer(self, head: bytes) -> bytes:
        words = head.split(b"\r\n", 1)[0].split(b" ")
        if len(words) != 3 or not words[2].startswith(b"HTTP/1."):
            return b"".join(_response("400 Bad Request", b"not an HTTP request\n"))
        if words[0] not in (b"GET", b"HEAD"):
            return b"".join(_response("405 Method Not Allowed", b"only GET and HEAD\n"))
        header, body = await self._get(words[1].split(b"?", 1)[0])
        return header + body if words[0] == b"GET" else header

    async def _get(self, path: bytes) -> tuple[bytes, bytes]:
        if path == b"/metrics":
            return _response("200 OK", await _result(self._page()), _METRICS_TYPE)
        if path not in self._probes:
            return _response("404 Not Found", b"not found; try /livez, /readyz or /metrics\n")
        if reason := await _result(self._probes[path]()):
            return _response("503 Service Unavailable", f"{reason}\n".encode())
        return _response("200 OK", b"ok\n")


async def _result(value: T | Awaitable[T]) -> T:
    return await value if isinstance(value, Awaitable) else value


async def _read_head(stream: DirectStream) -> bytes:
    head = b""
    # The limit bounds the memory that a client can take with an endless request.
    while b"\r\n\r\n" not in head and len(head) < REQUEST_BYTES:
        head += await stream.receive(REQUEST_BYTES)
    return head


def _response(status: str, body: bytes, kind: str = "text/plain; charset=utf-8") -> tuple[bytes, bytes]:
    fields = f"Content-Type: {kind}\r\nContent-Length: {len(body)}\r\nAllow: GET, HEAD\r\nCache-Control: no-store"
    return f"HTTP/1.1 {status}\r\n{fields}\r\nConnection: close\r\n\r\n".encode(), body
