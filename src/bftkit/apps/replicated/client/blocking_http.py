"""The connections of `BlockingClient`, on urllib3 and websockets. These coroutines block, and never suspend.

So `BlockingClient` shares the logic of `Client`, and needs no thread with an event loop, which a fork would lose.
"""

import http.client
import logging
import socket
import ssl
import time
from collections.abc import AsyncGenerator
from contextlib import ExitStack
from typing import Any
from urllib.parse import urlsplit

import urllib3
from urllib3.exceptions import ConnectTimeoutError, HTTPError
from websockets import InvalidStatus, Subprotocol, WebSocketException
from websockets.sync.client import ClientConnection, connect

from bftkit.apps.replicated.client.connections import CLOSE_S, MAX_RESPONSE_BYTES, PING_S, TOO_LONG, Request
from bftkit.apps.replicated.client.retry import Attempt, Failure, failure_of

_SILENT = logging.Logger("websockets", logging.CRITICAL)
"""Takes the place of the logger of websockets, which would show the token."""


class _TimedResponse(http.client.HTTPResponse):
    """Applies the socket's timeout to all reads together, so that a node cannot extend it with single bytes."""

    def __init__(self, connection: socket.socket, *arguments: Any, **options: Any) -> None:
        super().__init__(connection, *arguments, **options)
        file: Any = self.fp.raw
        read, deadline = file.readinto, time.monotonic() + (connection.gettimeout() or 0)

        def read_in_time(buffer: memoryview) -> Any:
            if (remaining_s := deadline - time.monotonic()) <= 0:
                raise TimeoutError("timed out")
            connection.settimeout(remaining_s)
            return read(buffer)

        file.readinto = read_in_time


def _timed(pool: Any) -> Any:
    connection = type(pool.ConnectionCls.__name__, (pool.ConnectionCls,), {"response_class": _TimedResponse})
    return type(pool.__name__, (pool,), {"ConnectionCls": connection})


_POOLS = {"http": _timed(urllib3.HTTPConnectionPool), "https": _timed(urllib3.HTTPSConnectionPool)}


class BlockingConnections:
    """Implements `Connections` for any number of threads."""

    def __init__(self, headers: dict[str, str], tls: ssl.SSLContext | None) -> None:
        self._headers, self._tls, self._streams = headers, tls, set[ClientConnection]()
        # Otherwise urllib3 checks the name itself, even if the context trusts only the node's own certificate.
        pinned: dict[str, Any] = {"assert_hostname": False} if tls and not tls.check_hostname else {}
        self._pools = urllib3.PoolManager(num_pools=64, maxsize=256, retries=False, ssl_context=tls, **pinned)
        self._pools.pool_classes_by_scheme = _POOLS

    async def sleep(self, seconds: float) -> None:
        """Wait."""
        time.sleep(seconds)

    async def send(self, attempt: Attempt, request: Request) -> bytes | Failure:
        """Make one HTTP request."""
        try:
            response = self._pools.urlopen(
                "GET" if request.body is None else "POST",
                attempt.url + request.path,
                redirect=False,
                body=request.body,
                headers=self._headers | request.headers_within(attempt.timeout_s),
                timeout=urllib3.Timeout(total=attempt.timeout_s),
                preload_content=False,
                decode_content=False,
            )
            body = bytearray()
            for part in response.stream(1 << 16, decode_content=False):
                body += part
                if len(body) > MAX_RESPONSE_BYTES:
                    response.close()
                    return TOO_LONG
        except HTTPError as error:  # a refused connection is also a `ConnectTimeoutError`
            return Failure("unreached" if isinstance(error, ConnectTimeoutError) else "lost", str(error))
        return bytes(body) if response.status == 200 else failure_of(response.status, bytes(body))

    async def listen(self, attempt: Attempt, request: Request) -> AsyncGenerator[bytes | Failure]:
        """Open a WebSocket, and yield its messages. Pings detect a node that hangs."""
        parts = urlsplit(attempt.url)
        address = parts.hostname, parts.port or (443 if parts.scheme == "https" else 80)
        try:
            with ExitStack() as stack:
                # With a socket of its caller, websockets follows no redirect and uses no proxy.
                stack.enter_context(connection := socket.create_connection(address, attempt.timeout_s))
                connection.settimeout(None)
                opening = connect(
                    attempt.url.replace("http", "ws", 1) + request.path,
                    sock=connection,
                    ssl=self._tls if parts.scheme == "https" else None,
                    subprotocols=[Subprotocol("msgpack")],
                    additional_headers=self._headers,
                    compression=None,
                    open_timeout=attempt.timeout_s,
                    ping_interval=PING_S,
                    ping_timeout=PING_S,
                    close_timeout=CLOSE_S,
                    max_size=MAX_RESPONSE_BYTES,
                    logger=_SILENT,
                )
                self._streams.add(stream := stack.enter_context(opening))
                stack.callback(self._streams.discard, stream)
                if request.body is not None:
                    stream.send(request.body)
                message = stream.recv(attempt.timeout_s)
                while isinstance(message, bytes):
                    yield message
                    message = stream.recv()
            failure = failure_of(101, message)
        except (WebSocketException, OSError, ValueError) as error:
            # The refusal to follow a redirect has the response as its cause.
            refusal = error if isinstance(error, InvalidStatus) else error.__cause__ or error.__context__
            failure = Failure("lost", str(error) or type(error).__name__)
            if isinstance(refusal, InvalidStatus):
                failure = failure_of(refusal.response.status_code)
        yield failure

    async def close(self) -> None:
        """Close all connections."""
        self._pools.clear()
        for stream in list(self._streams):
            stream.close()
