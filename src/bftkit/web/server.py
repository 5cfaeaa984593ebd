"""Serve a gateway with uvicorn inside a running program.

Uvicorn does not limit connections, slow senders or the requests of an address. A public gateway needs the reverse
proxy in `admin/deploy` for that. See decision 0135.
"""

import socket
import ssl
from collections.abc import AsyncIterator, Iterator
from contextlib import AsyncExitStack, asynccontextmanager, contextmanager, suppress
from pathlib import Path
from typing import Any
from urllib.parse import urlsplit

import anyio
import uvicorn
from anyio.abc import TaskStatus
from starlette.types import ASGIApp

from bftkit.errors import ConfigurationError, TemporaryProblem
from bftkit.host.config.hosts import for_resolver, is_loopback
from bftkit.host.embedding.background import BackgroundTask, is_trio
from bftkit.web.frame_limit import MAX_PAYLOAD_BYTES, with_frame_limit
from bftkit.web.gateway import Gateway

BACKLOG = 4_096
KEEP_ALIVE_S = 30
"""Seconds after which an idle connection is closed. The proxy closes its idle connections sooner."""
UNSENT_BYTES = 32_768
"""Amount of unsent output at which the kernel accepts no more.

Linux would otherwise hold 4 MiB for each peer that does not read, out of a budget that all TCP sockets share.
"""
FLUSH_S = 2
"""Seconds for which the peers may read their last responses after the gateway has closed."""


@asynccontextmanager
async def serving(
    gateway: Gateway,
    listen: str = "127.0.0.1:8080",
    *,
    tls: tuple[Path, Path] | None = None,
    metrics_listen: str | None = None,
) -> AsyncIterator[str]:
    """Serve a gateway with uvicorn for the duration of an `async with` block, then close it.

    Leaving the block answers the calls in flight, even after a cancellation. The program keeps its signal handlers.
    Uvicorn's loggers are set to the warning level, because lower levels would show the tokens in stream URLs.

    Args:
        gateway: The application returned by `app`.
        listen: The address to listen on, as "host:port". Port 0 selects a free port.
        tls: Paths of the certificate chain and its private key, to serve HTTPS.
        metrics_listen: A second address, which serves only `/metrics`, `/livez` and `/readyz`, without TLS or tokens.

    Yields:
        The gateway's URL, such as `http://127.0.0.1:8080`.

    Raises:
        ConfigurationError: An argument is invalid, `listen` is not loopback and `require_token` is off, or the event
            loop is trio's.
        TemporaryProblem: An address cannot be bound.
    """
    host = split_address(listen)[0]
    if not (is_loopback(host) or gateway.settings.require_token):
        raise ConfigurationError(
            f"cannot listen on non-loopback address {host} without `GatewaySettings(require_token=True)`"
        )
    if is_trio():
        raise ConfigurationError("`serving` needs asyncio or uvloop; on trio, run the gateway in another ASGI server")
    context = None if tls is None else _tls_context(*tls)
    async with AsyncExitStack() as servers:
        if metrics_listen is not None:
            await servers.enter_async_context(_listening(gateway.monitoring, metrics_listen))
        port = await servers.enter_async_context(_listening(gateway, listen, context))
        try:
            await gateway.start()
            shown = f"[{host}]" if ":" in host else host
            yield f"{'http' if tls is None else 'https'}://{shown}:{port}"
        finally:
            # The gateway closes first, because uvicorn would end each WebSocket without its position.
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


class _EmbeddedServer(uvicorn.Server):
    """A server that leaves the signals to the program around it."""

    @contextmanager
    def capture_signals(self) -> Iterator[None]:
        yield


@asynccontextmanager
async def _listening(application: ASGIApp, address: str, tls: ssl.SSLContext | None = None) -> AsyncIterator[int]:
    """Run uvicorn on `address`, and yield the port.

    Raises:
        TemporaryProblem: The address cannot be bound.
    """
    config = uvicorn.Config(
        application,
        http="h11",
        ws=with_frame_limit(_websocket_protocol(application)),
        ws_max_size=MAX_PAYLOAD_BYTES,
        ws_per_message_deflate=False,  # each reader would compress each message
        lifespan="off",
        log_config=None,
        log_level="warning",
        access_log=False,
        proxy_headers=False,  # a header must not make a peer appear to be on loopback
        server_header=False,
        backlog=BACKLOG,
        timeout_keep_alive=KEEP_ALIVE_S,
        timeout_graceful_shutdown=FLUSH_S,
        ssl_context_factory=None if tls is None else lambda *_: tls,
    )
    server, (host, port) = _EmbeddedServer(config), split_address(address)
    try:
        family = socket.AF_INET6 if ":" in host else socket.AF_INET
        listener = socket.create_server((host, port), family=family, backlog=BACKLOG)
    except OSError as error:
        raise TemporaryProblem(f"the gateway cannot listen on {address}: {error.strerror}") from error

    has_started = anyio.Event()

    async def run(*, task_status: TaskStatus[None]) -> None:
        task_status.started()
        # A cancelled `start` cancels this task. Uvicorn would then leave the listener registered with the event loop.
        await has_started.wait()
        await server.serve([listener])

    with listener:
        # Accepted sockets inherit these options. asyncio sets TCP_NODELAY only on the sockets that it has created.
        listener.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
        with suppress(AttributeError, OSError):  # not every platform has this option
            listener.setsockopt(socket.IPPROTO_TCP, socket.TCP_NOTSENT_LOWAT, UNSENT_BYTES)
        task, port = BackgroundTask(run), listener.getsockname()[1]
        await task.start()
        has_started.set()
        try:
            yield port
        finally:
            server.should_exit = True
            await task.wait()
    if task.failure is not None:
        raise task.failure


def _websocket_protocol(application: ASGIApp) -> type:
    """Return a subclass of the protocol that uvicorn selects for the `websockets` library."""
    config = uvicorn.Config(application, ws="websockets-sansio", log_config=None)
    config.load()
    selected: Any = config.ws_protocol_class

    class WebSocketProtocol(selected):  # type: ignore[misc]
        def shutdown(self) -> None:
            # Uvicorn would fail to send a second close frame to a peer that has closed but does not read.
            if self.transport.is_closing():
                self.transport.abort()
            else:
                super().shutdown()

    return WebSocketProtocol
