"""Non-blocking sockets on asyncio, uvloop and trio. The streams of anyio read ahead, and need a task for each read."""

import errno
import os
import random
import socket
from collections import deque
from collections.abc import Callable, Iterator
from contextlib import ExitStack, contextmanager, suppress
from ipaddress import ip_address
from typing import Final

import anyio

from bftkit.addresses import is_wildcard, split_address
from bftkit.chain.event_loop import asyncio_loop, callback_context, is_trio
from bftkit.chain.forks import close_in_children, forget
from bftkit.errors import ConfigurationError
from bftkit.platform import TCP_NOTSENT_LOWAT, open_file_limits, raise_open_file_limit

BACKLOG: Final = 2_048
"""Number of connections that the kernel queues for a listener."""

CONNECT_TIMEOUT_S: Final = 2.0
"""Time limit of the first attempt at each IP address of a host."""

RETRY_TIMEOUTS_S: Final = ((0.2,) * 10 + (1.0,)) * 2
"""Time limits of the further attempts.

Most are short, because a full backlog drops most attempts, and the kernel would retry too rarely. The long ones are
for a slow link, over which no short one can succeed.
"""

MAX_IPS: Final = 8
"""Number of a name's IP addresses that one dial tries. The next dial draws others."""

KERNEL_UNSENT_BYTES: Final = 16_384
"""How much the kernel takes beyond what TCP has in flight. It would take megabytes, which a vote cannot overtake."""


@contextmanager
def owned(client: socket.socket) -> Iterator[None]:
    """Close a socket at the end of the block, and meanwhile in every forked child."""
    file = close_in_children(client.fileno())
    try:
        yield
    finally:
        client.close()
        forget(file)


def keep_queue_short(client: socket.socket) -> None:
    """Let a socket send short messages at once, and take little more than it can send."""
    client.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
    limit_unsent_bytes(client, KERNEL_UNSENT_BYTES)


def limit_unsent_bytes(connection: socket.socket, limit: int) -> None:
    """Limit what the kernel keeps for a reader that is slow, where the platform allows that.

    All TCP sockets of a machine share the kernel's memory, so a server beside a validator should do this.

    Args:
        connection: A TCP socket. The sockets that a listening one accepts inherit its limit.
        limit: The bytes that may wait beyond those in flight.
    """
    if TCP_NOTSENT_LOWAT is not None:
        connection.setsockopt(socket.IPPROTO_TCP, TCP_NOTSENT_LOWAT, limit)


def require_file_descriptors(sockets: int) -> None:
    """Raise the limit on open files so that a server in a validator's process takes at most a third of it.

    Peers may take half of the limit, and a node without a free descriptor would fail at its next write.

    Args:
        sockets: The number of sockets that the server may hold at once.

    Raises:
        ConfigurationError: The hard limit is too low.
    """
    with suppress(OSError, ValueError):  # a sandbox may forbid it
        raise_open_file_limit(3 * sockets)
    limit, _ = open_file_limits()
    if limit < 3 * sockets:
        raise ConfigurationError(
            f"a server with {sockets} sockets needs a limit of {3 * sockets} open files, but this process has {limit}; "
            "raise it with `ulimit -n` or LimitNOFILE, or lower the server's max_connections if it has that setting"
        )


async def resolve(host: str) -> list[str]:
    """Return a host's IP addresses, IPv4 first. A lookup has a thread of its own, so a slow one delays no other."""
    with suppress(ValueError):
        return [str(ip_address(host))]
    limiter = anyio.CapacityLimiter(1)
    found = await anyio.to_thread.run_sync(socket.getaddrinfo, host, None, abandon_on_cancel=True, limiter=limiter)
    ips = {str(ip) for *_, (ip, *_) in found}
    return sorted(ips, key=lambda ip: (":" in ip, ip))


def join_address(host: str, port: int) -> str:
    """Return "host:port", in which an IPv6 host has brackets."""
    return f"[{host}]:{port}" if ":" in host else f"{host}:{port}"


def _family(ip: str) -> socket.AddressFamily:
    return socket.AF_INET6 if ":" in ip else socket.AF_INET


async def open_listener(host: str, port: int, backlog: int = BACKLOG) -> socket.socket:
    """Listen on a host's first address. "*" and "::" stand for all interfaces, with IPv4 and IPv6."""
    if host == "*":
        host = "::" if socket.has_dualstack_ipv6() else "0.0.0.0"
    ip = (await resolve(host))[0]
    is_dual = ":" in ip and is_wildcard(ip) and socket.has_dualstack_ipv6()
    listener = socket.create_server((ip, port), family=_family(ip), backlog=backlog, dualstack_ipv6=is_dual)
    listener.setblocking(False)
    return listener


async def connect(address: str, first_bytes: bytes = b"") -> socket.socket:
    """Resolve "host:port" now, connect to one of its IP addresses, and send a few bytes.

    Raises:
        OSError: The address is invalid or unknown, or none of its IP addresses answers.
    """
    try:
        host, port = split_address(address)
        found = await resolve(host)
    except (ConfigurationError, UnicodeError) as error:
        raise OSError(f"the address is unusable: {error}") from error
    ips = deque(random.sample(found, min(len(found), MAX_IPS)))
    for timeout_s in (CONNECT_TIMEOUT_S,) * len(ips) + RETRY_TIMEOUTS_S:
        ips.rotate()
        try:
            with anyio.move_on_after(timeout_s):
                return await _connect_to(ips[0], port, first_bytes)
        except OSError:
            ips.popleft()
            if not ips:
                raise
    raise TimeoutError("timed out")


async def _connect_to(ip: str, port: int, first_bytes: bytes) -> socket.socket:
    with ExitStack() as stack:
        client = stack.enter_context(socket.socket(_family(ip)))
        client.setblocking(False)
        code = client.connect_ex((ip, port))
        if code in (errno.EINPROGRESS, errno.EWOULDBLOCK):
            await anyio.wait_writable(client)
            code = client.getsockopt(socket.SOL_SOCKET, socket.SO_ERROR)
        if code:
            raise OSError(code, os.strerror(code))
        client.sendall(first_bytes)
        stack.pop_all()
        return client


async def while_readable(client: socket.socket, read: Callable[[], bool]) -> None:
    """Call `read`, which must not raise, whenever a socket is readable, until it returns False.

    It runs as a callback, because a task switch costs more than a short message. If the event loop has no such
    callbacks, this function returns as soon as the socket is readable, and the caller reads.
    """
    loop = None if is_trio() else asyncio_loop()
    if loop is not None:
        descriptor = client.fileno()
        done = anyio.Event()

        def on_readable() -> None:
            if not read():
                loop.remove_reader(descriptor)
                done.set()

        with suppress(NotImplementedError):  # the default event loop of Windows
            loop.add_reader(descriptor, callback_context().run, on_readable)
            try:
                return await done.wait()
            finally:
                loop.remove_reader(descriptor)
    return await anyio.wait_readable(client)
