"""Serve a node's API inside a running program."""

import asyncio  # noqa: TID251 - uvicorn runs only on asyncio
import ipaddress
import logging
import socket
import ssl
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager, suppress
from dataclasses import dataclass
from functools import partial
from pathlib import Path

import anyio
lazy from starlette.middleware.cors import CORSMiddleware

from bftkit.addresses import split_address
from bftkit.apps.replicated.http.config import HttpConfig
from bftkit.apps.replicated.http.problems import Problem, ProblemCode
from bftkit.apps.replicated.http.watched_files import WatchedFiles
from bftkit.apps.replicated.node.node import Node
from bftkit.chain import require_file_descriptors
from bftkit.errors import ConfigurationError, single_error
from bftkit.extras import missing_extra
lazy from bftkit.apps.replicated.http.api import Api
lazy from bftkit.apps.replicated.http.connections import Connections

DEFAULT_CONNECTIONS = 8_192
"""One token may take half of them: enough to fill its account's quota in one block while the next one fills."""
FEWEST_CONNECTIONS = 256
"""The lowest default, for a process that may open few files."""
SWEEP_S = 0.25
"""The time between two checks of the deadlines and of the token file, in seconds."""
SHUTDOWN_S = 2.0
"""How long the requests in flight may take when the server stops, in seconds."""
KERNEL_UNSENT_BYTES = 128 << 10
"""Linux would otherwise hold 4 MiB for each peer that does not read, out of a budget that all TCP sockets share."""

_logger = logging.getLogger("bftkit.http")


@dataclass(frozen=True)
class HttpServer:
    """A running server.

    Attributes:
        url: Its address, such as `http://127.0.0.1:8080`.
    """

    url: str


@asynccontextmanager
async def serve(node: Node, config: HttpConfig) -> AsyncIterator[HttpServer]:
    """Serve a node's API for the duration of an ``async with`` block.

    The program keeps its signal handlers and its logging. Leaving the block ends the WebSockets, and gives the requests
    in flight two seconds. A cancellation closes all connections at once.

    Args:
        node: A running node.
        config: The address, the tokens and the other settings.

    Yields:
        The server.

    Raises:
        ConfigurationError: A file is invalid, the address cannot be bound, the node has tokens but no account, the
            limit on open files is too low, the extra `http` is missing, or the event loop is trio's.
    """
    if missing := missing_extra("the HTTP API", "httptools", "starlette", "uvicorn", "websockets"):
        raise ConfigurationError(missing)
    try:
        asyncio.get_running_loop()
    except RuntimeError:
        raise ConfigurationError("the HTTP API needs asyncio or uvloop; it does not run on trio") from None
    if config.tokens is not None and not node.account:
        key = node.call_public_key.hex()
        raise ConfigurationError(
            f"tokens need an account, but this node signs with {key}, which no account of the genesis has; "
            "pass `call_key` to the Node, or `account` if the key was added later"
        )
    api, connections = _parts(node, config, _reserve_connections(config.max_connections))
    with _listen(config) as listener, single_error(), api.metrics.counting(connections.open, api.streams.open):
        host, port = split_address(config.listen)[0], listener.getsockname()[1]
        try:
            async with anyio.create_task_group() as sockets:
                async with anyio.create_task_group() as tasks:
                    tasks.start_soon(connections.accept, listener, sockets)
                    tasks.start_soon(_sweep, api, connections)
                    scheme = "http" if config.tls_certificate is None else "https"
                    yield HttpServer(f"{scheme}://{f'[{host}]' if ':' in host else host}:{port}")
                    tasks.cancel_scope.cancel()
                listener.close()
                for stream in api.streams.open:
                    stream.end(Problem(ProblemCode.NOT_READY, "the server is stopping"))
                await connections.end_requests(SHUTDOWN_S)
                sockets.cancel_scope.cancel()
        finally:
            with anyio.CancelScope(shield=True):
                await connections.end_requests(0)


def _reserve_connections(wanted: int | None) -> int:
    """Return the maximum number of connections, for which the process has files, or raise ConfigurationError."""
    count = wanted or DEFAULT_CONNECTIONS
    while wanted is None and count > FEWEST_CONNECTIONS:
        with suppress(ConfigurationError):
            require_file_descriptors(count)
            return count
        count //= 2
    require_file_descriptors(count)
    return count


def _parts(node: Node, config: HttpConfig, max_connections: int) -> tuple[Api, Connections]:
    """Build the parts that need the extra."""
    api = Api(node, config, max_connections)
    headers = "Authorization", "Idempotency-Key", "Bftkit-Number", "Bftkit-Expires", "Bftkit-Timeout", "traceparent"
    application = CORSMiddleware(api, [*config.origins], ("GET", "POST"), headers) if config.origins else api
    paths = [Path(each) for each in (config.tls_certificate, config.tls_key, config.tls_client_ca) if each is not None]
    tls = WatchedFiles(paths, partial(_tls_context, config)) if paths else None
    connections = Connections(application, max_connections, tls, api.users.garbage)
    return api, connections


async def _sweep(api: Api, connections: Connections) -> None:
    checked = api.users.tokens
    while True:
        connections.sweep()
        api.users.refresh()
        if api.users.tokens is not checked:
            checked = api.users.tokens
            api.streams.check_rights()
        await anyio.sleep(SWEEP_S)


def _listen(config: HttpConfig) -> socket.socket:
    host, port = split_address(config.listen)
    try:
        family = socket.AF_INET6 if ":" in host else socket.AF_INET
        listener = socket.create_server((host, port), family=family, backlog=4_096)
    except OSError as error:
        raise ConfigurationError(f"the HTTP API cannot listen on {config.listen}: {error.strerror}") from error
    listener.setblocking(False)
    listener.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)  # accepted sockets inherit these options
    with suppress(AttributeError, OSError):  # not every platform has this one
        listener.setsockopt(socket.IPPROTO_TCP, socket.TCP_NOTSENT_LOWAT, KERNEL_UNSENT_BYTES)
    if config.tls_certificate is None and not ipaddress.ip_address(listener.getsockname()[0]).is_loopback:
        _logger.warning(
            "the HTTP API listens on %s without TLS, so the network can read tokens and forge results; set "
            "tls_certificate, unless only a proxy that serves HTTPS can reach this address",
            config.listen,
        )
    return listener


def _tls_context(config: HttpConfig) -> ssl.SSLContext:
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)  # without the system's authorities
    context.minimum_version = ssl.TLSVersion.TLSv1_2
    context.options |= ssl.OP_NO_RENEGOTIATION
    try:
        context.load_cert_chain(config.tls_certificate or "", config.tls_key, password="")
        if config.tls_client_ca is not None:
            context.verify_mode = ssl.CERT_REQUIRED
            context.load_verify_locations(config.tls_client_ca)
    except OSError as error:
        raise ConfigurationError(f"cannot load the TLS files of {config.tls_certificate}: {error}") from error
    return context
