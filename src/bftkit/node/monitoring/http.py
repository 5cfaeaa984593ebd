"""The HTTP endpoints for health probes and Prometheus: `/livez`, `/readyz` and `/metrics`."""

import logging
import re
import socket
from collections import Counter
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from functools import partial

import anyio
from anyio import TASK_STATUS_IGNORED
from anyio.abc import SocketStream, TaskGroup, TaskStatus

from bftkit.host.clock import SystemClock
from bftkit.host.log_lines import log_event
from bftkit.host.network.authenticator import HANDSHAKE_BYTES, NoHandshake
from bftkit.host.network.connection import close_stream
from bftkit.host.network.listener import (
    ADDRESS_POLL_S,
    ROUND_CONNECTIONS,
    AddressMissing,
    Refusals,
    accept_all,
    first_bytes,
    listening,
    send_last,
    stream_of,
)
from bftkit.host.network.quotas import TimeQuota
from bftkit.host.network.socket_stream import DirectStream

_LOGGER = logging.getLogger("bftkit.node")

REQUEST_BYTES = 8192
"""Maximum size of the request line and headers."""

REQUEST_TIMEOUT_S = 5.0
"""Timeout for reading a request and sending the response."""

MAX_WAITING = 64
"""Maximum number of connections that are waiting for their client to write or to read."""

ANSWER_S = 0.01
"""Estimated cost of computing a response, which limits each path to 25 new responses per second."""

TASK_S = 0.000_5
"""Estimated cost of serving a connection in a task, which limits the port to 500 tasks per second."""

_REQUEST = re.compile(rb"(GET|HEAD) ([^ ?]*)")
_METRICS_TYPE = "text/plain; version=0.0.4; charset=utf-8"


class MonitoringServer:
    """A minimal HTTP server for the monitoring endpoints.

    The server handles one GET or HEAD request per connection. It refuses no probe during a flood, because a failed
    probe may restart the node. Instead, it closes waiting connections and repeats recent responses.
    """

    def __init__(
        self,
        listen_address: str,
        page: Callable[[], bytes],
        why_not_live: Callable[[], str],
        why_not_ready: Callable[[], str],
        node: str = "",
    ) -> None:
        """Configure the server to listen at "host:port".

        `page` renders the metrics. Each probe callback returns a failure reason, or an empty string if healthy.
        """
        self._listen_address = listen_address
        self._page = page
        self._probes = {b"/livez": why_not_live, b"/readyz": why_not_ready}
        self._node = node
        self._waiting: dict[anyio.CancelScope, str] = {}
        """The remote host of each waiting connection, oldest first."""
        self._quotas = {path: TimeQuota(SystemClock()) for path in (b"/metrics", *self._probes)}
        self._busy = _response("503 Service Unavailable", b"too many requests\n")
        # A node that serves this port is live until a check says otherwise.
        self._latest = dict.fromkeys(self._quotas, self._busy) | {b"/livez": _response("200 OK", b"ok\n")}
        self._task_quota, self._refusals = TimeQuota(SystemClock()), Refusals()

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
                        take = partial(self._admit, tasks)
                        tasks.start_soon(accept_all, listener, take, self._refusals, ROUND_CONNECTIONS)
                    task_status.started()
            except AddressMissing as error:
                if not is_waiting:
                    log_event(
                        _LOGGER, logging.WARNING, self._node, "waits_for_address", f"{error}; will retry for metrics"
                    )
                task_status.started()
                is_waiting, task_status = True, TASK_STATUS_IGNORED
                await anyio.sleep(ADDRESS_POLL_S)

    def _admit(self, tasks: TaskGroup, accepted: socket.socket, address: tuple[str, int]) -> None:
        """Serve a connection in a task or, during a flood, answer its first bytes immediately."""
        if not self._task_quota.delay_s:
            self._task_quota.charge(TASK_S)
            tasks.start_soon(self._serve, accepted, address)
            return
        method, path = found.groups() if (found := _REQUEST.match(first_bytes(accepted))) else (b"", b"")
        if path in self._quotas and self._may_compute(path):
            self._latest[path] = self._compute(path)
            tasks.start_soon(self._serve, accepted, address)
            return
        self._refusals.note(address[0], "too many connections")
        header, body = self._latest[path] if path in self._probes else self._busy
        send_last(accepted, header if method == b"HEAD" else header + body)
        accepted.close()

    def _may_compute(self, path: bytes) -> bool:
        """Charge a path's quota for a new response, or return False if the quota is used up."""
        if self._quotas[path].delay_s:
            return False
        self._quotas[path].charge(ANSWER_S)
        return True

    async def _serve(self, accepted: socket.socket, address: tuple[str, int]) -> None:
        try:
            stream = await stream_of(accepted)
        except NoHandshake:
            return
        opened: SocketStream | DirectStream = stream
        try:
            opened = DirectStream(stream, HANDSHAKE_BYTES)
            with anyio.move_on_after(REQUEST_TIMEOUT_S):
                with self._waiting_for(address[0]) as reading:
                    head = await _read_head(opened)
                if not reading.cancelled_caught:
                    response = self._answer(head)
                    with self._waiting_for(address[0]):
                        await opened.send(response)
        except (OSError, anyio.EndOfStream, anyio.BrokenResourceError, anyio.ClosedResourceError):
            return  # the client has closed the connection
        finally:
            with anyio.CancelScope(shield=True):
                await close_stream(opened)

    @contextmanager
    def _waiting_for(self, host: str) -> Iterator[anyio.CancelScope]:
        """Take a slot, and cancel the oldest wait of the busiest host if none is free."""
        if len(self._waiting) >= MAX_WAITING:
            counts = Counter(self._waiting.values())
            oldest = max(self._waiting, key=lambda scope: counts[self._waiting[scope]])
            oldest.cancel()
            del self._waiting[oldest]
        with anyio.CancelScope() as scope:
            self._waiting[scope] = host
            try:
                yield scope
            finally:
                self._waiting.pop(scope, None)

    def _answer(self, head: bytes) -> bytes:
        words = head.split(b"\r\n", 1)[0].split(b" ")
        if len(words) != 3 or not words[2].startswith(b"HTTP/1."):
            return b"".join(_response("400 Bad Request", b"not an HTTP request\n"))
        if words[0] not in (b"GET", b"HEAD"):
            return b"".join(_response("405 Method Not Allowed", b"only GET and HEAD\n"))
        header, body = self._get(words[1].split(b"?", 1)[0])
        return header + body if words[0] == b"GET" else header

    def _get(self, path: bytes) -> tuple[bytes, bytes]:
        if path not in self._quotas:
            return _response("404 Not Found", b"not found; try /livez, /readyz or /metrics\n")
        if self._may_compute(path):
            self._latest[path] = self._compute(path)
        return self._latest[path]

    def _compute(self, path: bytes) -> tuple[bytes, bytes]:
        if path == b"/metrics":
            return _response("200 OK", self._page(), _METRICS_TYPE)
        if reason := self._probes[path]():
            return _response("503 Service Unavailable", f"{reason}\n".encode())
        return _response("200 OK", b"ok\n")


async def _read_head(stream: DirectStream) -> bytes:
    head = b""
    # The limit bounds the memory that a client can take with an endless request.
    while b"\r\n\r\n" not in head and len(head) < REQUEST_BYTES:
        head += await stream.receive(REQUEST_BYTES)
    return head


def _response(status: str, body: bytes, kind: str = "text/plain; charset=utf-8") -> tuple[bytes, bytes]:
    fields = f"Content-Type: {kind}\r\nContent-Length: {len(body)}\r\nAllow: GET, HEAD\r\nCache-Control: no-store"
    return f"HTTP/1.1 {status}\r\n{fields}\r\nConnection: close\r\n\r\n".encode(), body
