"""Serve a gateway inside a running program, with a bound on everything that a peer controls.

The `h11` and `websockets` libraries implement the protocols. This module accepts connections and runs one task for
each, which reads a request only after the previous response has left. See decision 0126.

There is no access log: it would expose the tokens in stream URLs, and any peer could flood it.
"""

import logging
import socket
import ssl
import time
from collections.abc import AsyncIterator, Callable
from contextlib import AsyncExitStack, asynccontextmanager, closing, suppress
from functools import partial
from pathlib import Path
from urllib.parse import unquote, urlsplit

import anyio
import h11
from anyio.abc import TaskGroup, TaskStatus
from starlette.types import ASGIApp, Receive, Scope, Send

from bftkit.errors import ConfigurationError, TemporaryProblem
from bftkit.host.config.hosts import for_resolver, is_loopback
from bftkit.host.embedding.background import BackgroundTask
from bftkit.host.platform import open_file_limits
from bftkit.web.connections import SET_USER, ConnectionTable
from bftkit.web.gateway import Gateway
from bftkit.web.guard import subscriber_of
from bftkit.web.http_exchange import HttpExchange
from bftkit.web.metrics import ConnectionCounts
from bftkit.web.peer_socket import RECEIVE_BYTES, ConnectionEnd, PeerSocket
from bftkit.web.request_parser import RequestParser
from bftkit.web.websocket_exchange import WebSocketExchange

MAX_CONNECTIONS = 16_384
MAX_SCRAPERS = 32
"""Maximum number of connections to the metrics address."""
ACCEPTS_PER_TURN = 64
UNSENT_BYTES = 32_768
"""Amount of unsent output at which the kernel accepts no more.

Linux would otherwise hold 4 MiB for each peer that does not read, out of a budget that all TCP sockets share.
"""
STALL_TIMEOUTS = 3
"""Number of timeout periods after which a peer that has stopped reading is disconnected.

The delay gives the peer a chance to read the error message.
"""
CLOSE_S = 2.0
"""Grace period, in seconds, for in-flight requests at shutdown."""

_log = logging.getLogger("bftkit")


@asynccontextmanager
async def serving(
    gateway: Gateway,
    listen: str = "127.0.0.1:8080",
    *,
    tls: tuple[Path, Path] | None = None,
    max_connections: int = MAX_CONNECTIONS,
    metrics_listen: str | None = None,
) -> AsyncIterator[str]:
    """Serve a gateway for the duration of an `async with` block, then close it.

    Args:
        gateway: The application returned by `app`.
        listen: The address to listen on, as "host:port". Port 0 selects a free port.
        tls: Paths of the certificate chain and its private key, to serve HTTPS.
        max_connections: Maximum number of connections, capped at three quarters of the open file limit. At the
            limit, a new connection replaces an old one of the address or token that has the most.
        metrics_listen: A second address, which serves only `/metrics`, without TLS or tokens.

    Yields:
        The gateway's URL, such as `http://127.0.0.1:8080`.

    Raises:
        ConfigurationError: An argument is invalid, or `listen` is not loopback and `require_token` is off.
        TemporaryProblem: An address cannot be bound.
    """
    host, timeout_s = split_address(listen)[0], gateway.settings.timeout_s
    if not (is_loopback(host) or gateway.settings.require_token):
        raise ConfigurationError(
            f"cannot listen on non-loopback address {host} without `GatewaySettings(require_token=True)`"
        )
    if max_connections < 1:
        raise ConfigurationError(f"max_connections must be greater than 0, not {max_connections}")
    context = None if tls is None else _tls_context(*tls)
    counts = gateway.metrics.connections = ConnectionCounts(min(max_connections, open_file_limits()[0] * 3 // 4))
    async with AsyncExitStack() as servers:
        if metrics_listen is not None:
            scraped = HttpServer(gateway.metrics.app, ConnectionCounts(MAX_SCRAPERS), timeout_s)
            await servers.enter_async_context(scraped.listening(metrics_listen))
        server = HttpServer(gateway, counts, timeout_s, context, gateway.user_in)
        port = await servers.enter_async_context(server.listening(listen))
        try:
            await gateway.start()
            shown = f"[{host}]" if ":" in host else host
            yield f"{'http' if tls is None else 'https'}://{shown}:{port}"
        finally:
            server.stop_accepting()
            with anyio.CancelScope(shield=True):
                await gateway.close()


def split_address(listen: str) -> tuple[str, int]:
    """Split a "host:port" address into its host and port.

    Raises:
        ConfigurationError: The address is malformed.
    """
    with suppress(ValueError):
        parts = urlsplit(f"//{listen}")
        if parts.hostname and parts.port is not None and parts.netloc == listen:
            return for_resolver(parts.hostname), parts.port
    raise ConfigurationError(f"invalid listen address {listen!r}: expected HOST:PORT, such as 127.0.0.1:8080")


def _tls_context(certificate: Path, key: Path) -> ssl.SSLContext:
    context = ssl.create_default_context(ssl.Purpose.CLIENT_AUTH)
    context.options |= ssl.OP_NO_RENEGOTIATION
    try:
        context.load_cert_chain(certificate, key, password="")
    except OSError as error:
        raise ConfigurationError(f"cannot load certificate {certificate} with key {key}: {error}") from error
    return context


class HttpServer:
    """Serves an ASGI application over HTTP/1.1 and WebSocket."""

    def __init__(
        self,
        app: ASGIApp,
        counts: ConnectionCounts,
        timeout_s: float,
        tls: ssl.SSLContext | None = None,
        user_in: Callable[[bytes], str | None] = lambda _: None,
    ) -> None:
        self._app = app
        self._counts = counts
        self._table = ConnectionTable(counts.limit, user_in)
        self._timeout_s = timeout_s
        self._tls = tls
        self._accepting = anyio.CancelScope()
        self._in_flight = 0
        self._idle_since: dict[PeerSocket, float] = {}
        """The connections that wait for a request's headers."""

    @asynccontextmanager
    async def listening(self, address: str) -> AsyncIterator[int]:
        """Serve on `address` and yield the port; on exit, wait briefly for in-flight requests.

        Raises:
            TemporaryProblem: The address cannot be bound.
        """
        host, port = split_address(address)
        try:
            family = socket.AF_INET6 if ":" in host else socket.AF_INET
            listener = socket.create_server((host, port), family=family, backlog=4096)
        except OSError as error:
            raise TemporaryProblem(f"the gateway cannot listen on {address}: {error.strerror}") from error

        async def run(*, task_status: TaskStatus[None]) -> None:
            async with anyio.create_task_group() as tasks:
                tasks.start_soon(self._abort_idle)
                task_status.started()
                with listener, self._accepting:
                    await self._accept_all(listener, tasks)

        with listener:
            listener.setblocking(False)
            listener.setsockopt(socket.SOL_SOCKET, socket.SO_RCVBUF, RECEIVE_BYTES)
            task = BackgroundTask(run)
            await task.start()
            try:
                yield listener.getsockname()[1]
            finally:
                self.stop_accepting()
                with anyio.CancelScope(shield=True):
                    with anyio.move_on_after(CLOSE_S):
                        while self._in_flight:
                            await anyio.sleep(0.01)
                    await task.cancel()
        if task.failure is not None:
            raise task.failure

    def stop_accepting(self) -> None:
        """Close the listening socket, and let each connection end after its next response."""
        self._accepting.cancel()

    async def _accept_all(self, listener: socket.socket, tasks: TaskGroup) -> None:
        # An evicted connection keeps its file descriptor for a few iterations of the event loop.
        accepts = min(ACCEPTS_PER_TURN, self._counts.limit // 64 + 1)
        while True:
            await anyio.wait_readable(listener)
            try:
                for _ in range(accepts):
                    accepted, _ = listener.accept()
                    self._counts.open += 1
                    tasks.start_soon(self._serve, accepted)
            except (BlockingIOError, ConnectionAbortedError):
                continue
            except OSError as error:
                _log.warning("the gateway cannot accept a connection: %s", error)
                await anyio.sleep(0.1)

    async def _abort_idle(self) -> None:
        """Periodically abort connections whose request is overdue, which costs less than a timer for each request."""
        while True:
            await anyio.sleep(self._timeout_s / 4)
            overdue = time.monotonic() - self._timeout_s
            for peer, since in self._idle_since.items():
                if since < overdue:
                    peer.abort(ConnectionEnd.IDLE)

    async def _serve(self, accepted: socket.socket) -> None:
        end = ConnectionEnd.CLOSED
        try:
            accepted.setblocking(False)
            accepted.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
            with suppress(AttributeError, OSError):  # not every platform has this option
                accepted.setsockopt(socket.IPPROTO_TCP, socket.TCP_NOTSENT_LOWAT, UNSENT_BYTES)
            shared: Scope = {
                "asgi": {"version": "3.0", "spec_version": "2.3"},
                "scheme": "http" if self._tls is None else "https",
                "server": accepted.getsockname()[:2],
                "client": accepted.getpeername()[:2],
                "root_path": "",
            }
            async with anyio.create_task_group() as tasks:
                with closing(PeerSocket(accepted, self._tls, STALL_TIMEOUTS * self._timeout_s, tasks)) as peer:
                    address = subscriber_of(shared["client"][0])
                    shared[SET_USER] = partial(self._table.set_user, peer, address)
                    self._table.add(peer, address)
                    try:
                        await self._answer_all(peer, shared)
                        await peer.finish()
                    finally:
                        self._table.discard(peer)
                end = peer.end
                tasks.cancel_scope.cancel()
        except OSError as error:
            _log.debug("a connection to the gateway failed: %s", error)
        except Exception:  # one connection must not stop the server
            _log.exception("internal error in a connection to the gateway")
        finally:
            accepted.close()
            self._counts.open -= 1
            self._counts.ended[end] += 1

    async def _answer_all(self, peer: PeerSocket, shared: Scope) -> None:
        """Answer a connection's requests in order."""
        parser = RequestParser()
        while parser.our_state in (h11.IDLE, h11.DONE) and not (peer.is_lost or self._accepting.cancel_called):
            exchange = HttpExchange(peer, parser)
            try:
                self._idle_since[peer] = time.monotonic()
                try:
                    request = await exchange.read_request()
                finally:
                    del self._idle_since[peer]
                if request is None or not await self._answer(exchange, request, shared):
                    return
            except h11.RemoteProtocolError as error:
                await exchange.refuse_malformed(error)
                return

    async def _answer(self, exchange: HttpExchange, request: h11.Request, shared: Scope) -> bool:
        """Answer a request, and return False if it asked for a WebSocket, after which no request can follow."""
        headers = [(name.lower(), value) for name, value in request.headers.raw_items()]
        named = dict(headers)
        if b"content-length" in named and b"transfer-encoding" in named:  # request smuggling, RFC 9112 §6.3
            raise h11.RemoteProtocolError("both Content-Length and Transfer-Encoding are present")
        path, _, query = request.target.partition(b"?")
        scope = {
            **shared,
            "type": "http",
            "http_version": request.http_version.decode(),
            "method": request.method.decode(),
            "path": unquote(path.decode()),
            "raw_path": path,
            "query_string": query,
            "headers": headers,
        }
        is_upgrade = named.get(b"upgrade", b"").lower() == b"websocket"
        self._in_flight += 1
        try:
            if is_upgrade:
                await WebSocketExchange(exchange, request).run(self._call, scope, self._timeout_s)
            else:
                await self._call(scope, exchange.receive, exchange.send)
            await exchange.refuse(500, "internal error: the route sent no response")
            await exchange.peer.drain()
        finally:
            self._in_flight -= 1
        return not is_upgrade

    async def _call(self, scope: Scope, receive: Receive, send: Send) -> None:
        try:
            await self._app(scope, receive, send)
        except Exception:
            _log.exception("internal error in a route of the gateway")
