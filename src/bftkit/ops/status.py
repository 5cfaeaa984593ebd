"""Read a node's status and events from its `monitor` port."""

import http.client
import socket
import threading
from contextlib import closing, suppress
from urllib.parse import urlsplit

import msgspec

from bftkit.chain import StatusDocument, ValidatorEvent
from bftkit.core.ids import DECODE_ERRORS
from bftkit.errors import ConfigurationError, NotReady
from bftkit.ops.home import Home

MAX_RESPONSE_BYTES = 32 << 20
"""The length at which a response is cut off."""


def fetch_status(node: Home | str, *, timeout: float = 5) -> StatusDocument:
    """Ask a node for its status. This function blocks.

    Args:
        node: The node's home, or the URL or "host:port" of its `monitor` port.
        timeout: How long the request may take, in seconds.

    Returns:
        The status.

    Raises:
        ConfigurationError: The home has no `monitor`, or the URL is invalid.
        NotReady: The node does not answer, is starting or blocked, or another node or program answers.
    """
    status = _fetch(node, "/status", StatusDocument, timeout)
    if isinstance(node, Home):
        with suppress(ConfigurationError):  # the reader may lack the right to the key's file
            if status.key != node.public_key().hex():
                raise NotReady(f"another node, with the key {status.key[:12]!r}, answers at {node.monitor_url()}")
    return status


def fetch_events(node: Home | str, after: int = 0, *, timeout: float = 5) -> list[ValidatorEvent]:
    """Ask a node for its events. This function blocks.

    Args:
        node: The node's home, or the URL or "host:port" of its `monitor` port.
        after: The number of the last event that the caller has. The numbers begin again when the node restarts.
        timeout: How long the request may take, in seconds.

    Returns:
        The next 256 events at most, in order.

    Raises:
        ConfigurationError: The home has no `monitor`, or the URL is invalid.
        NotReady: The node does not answer, or another program answers.
    """
    return _fetch(node, f"/events?after={after}", list[ValidatorEvent], timeout)


def _fetch[T](node: Home | str, target: str, kind: type[T], timeout: float) -> T:
    url = node.monitor_url() if isinstance(node, Home) else node
    if url is None:
        raise ConfigurationError('node.toml has no status port; add a line such as monitor = "127.0.0.1:26660"')
    try:
        parts = urlsplit(url if "://" in url else f"http://{url}")
        if parts.scheme not in ("http", "https") or not parts.hostname:
            raise ValueError("expected http://HOST:PORT")
        opener = http.client.HTTPSConnection if parts.scheme == "https" else http.client.HTTPConnection
        connection = opener(parts.hostname, parts.port or opener.default_port, timeout=timeout)
    except (ValueError, http.client.InvalidURL) as error:
        raise ConfigurationError(f"{url!r} is not the URL of a node: {error}") from error
    try:
        code, body = _get(connection, parts.path.rstrip("/").removesuffix("/status") + target, timeout)
    except (OSError, ValueError, http.client.HTTPException) as error:
        raise NotReady(f"{url} does not answer: {getattr(error, 'strerror', None) or ascii(error)}") from error
    if code != http.client.OK:
        raise NotReady(f"{url} answers {code}: {body[:200].decode(errors='replace').strip()!r}")
    try:
        return msgspec.json.decode(body, type=kind)
    except DECODE_ERRORS as error:
        raise NotReady(f"{url} is not the monitor port of a validator: {str(error)!r}") from error


def _get(connection: http.client.HTTPConnection, target: str, timeout: float) -> tuple[int, bytes]:
    """Make one request. A timer ends it, because a socket's timeout begins again with each byte."""
    with closing(connection):
        connection.connect()
        client = connection.sock

        def interrupt() -> None:
            with suppress(OSError):
                client.shutdown(socket.SHUT_RDWR)

        (timer := threading.Timer(timeout, interrupt)).start()
        try:
            connection.request("GET", target)
            with connection.getresponse() as response:
                body = response.read(MAX_RESPONSE_BYTES)
        except OSError, http.client.HTTPException:
            if not timer.finished.is_set():
                raise
            raise TimeoutError(0, "timed out") from None
        finally:
            timer.cancel()
    return response.status, body
