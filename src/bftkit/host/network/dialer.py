"""Open outbound connections: resolve, connect, authenticate, and reconnect with exponential backoff."""

import random
from collections.abc import Awaitable, Callable
from typing import NoReturn

import anyio
import msgspec
from anyio.abc import SocketStream

from bftkit.errors import BftkitError, ConfigurationError
from bftkit.host.clock import Clock
from bftkit.host.network.authenticator import Authenticator, NotDialled
from bftkit.host.network.connection import FramedConnection, NetworkTuning
from bftkit.host.network.listener import host_and_port


class RedialDelays(msgspec.Struct, frozen=True, kw_only=True):
    """Backoff settings for reconnecting to a peer."""

    first_ms: int = 50
    """Initial retry delay, which doubles after each attempt."""
    longest_ms: int = 1_000
    """Maximum retry delay.

    The backoff is reset after a connection has lasted at least this long.
    """
    head_start_ms: int = 500
    """How long a member waits before dialling a peer whose name sorts before its own."""


async def keep_connected(
    connect: Callable[[], Awaitable[FramedConnection]],
    serve: Callable[[FramedConnection], Awaitable[None]],
    on_failure: Callable[[BftkitError | OSError], None],
    clock: Clock,
    delays: RedialDelays,
) -> NoReturn:
    """Connect, serve the connection until it ends, and dial again, until cancelled.

    `on_failure` receives the error of each failed attempt, and may raise it to end the loop.
    """
    delay_ms = delays.first_ms
    while True:
        try:
            connection = await connect()
        except (BftkitError, OSError) as error:
            on_failure(error)
        else:
            connected_at = clock.now_ms()
            await serve(connection)
            # A peer that accepts and then closes immediately is overloaded or refuses us: keep backing off.
            if clock.now_ms() - connected_at >= delays.longest_ms:
                delay_ms = delays.first_ms
        # Add jitter so that the peers of a restarted node do not all dial it at the same moment.
        await anyio.sleep(delay_ms * random.uniform(0.5, 1.0) / 1_000)
        delay_ms = min(2 * delay_ms, delays.longest_ms)


async def dial(endpoint: Authenticator, address: str, expected_name: str | None) -> FramedConnection:
    """Open an authenticated connection to "host:port".

    The host name is resolved on every call.

    Raises:
        NoHandshake: The address is unusable or unreachable, or the other side did not respond in time.
        HandshakeRefused: The other side is not the expected member, or one side refuses the other.
    """
    stream = await open_stream(address, endpoint.tuning)
    return await endpoint.authenticate(stream, address, initiator=True, expected_name=expected_name)


async def open_stream(address: str, tuning: NetworkTuning) -> SocketStream:
    """Open a TCP connection to "host:port".

    Raises:
        NotDialled: The connection attempt failed or timed out.
    """
    timeout_ms = tuning.dial_timeout_ms
    try:
        host, port = host_and_port(address)
        with anyio.fail_after(timeout_ms / 1_000):
            return await anyio.connect_tcp(host, port)
    except TimeoutError:
        raise NotDialled(f"connection timed out after {timeout_ms} ms") from None
    except OSError as error:
        raise NotDialled(f"cannot connect: {_connect_reason(error)}") from error
    except (ConfigurationError, ValueError, RuntimeError) as error:
        # A malformed address makes one member unreachable, and must not stop others.
        # asyncio raises `RuntimeError` for host names once the main thread has ended; other threads may still run.
        raise NotDialled(f"cannot connect: {error}") from error


def _connect_reason(error: OSError) -> str:
    """Return the operating system's error message for the first failed connection attempt."""
    # anyio tries all addresses of a host name. The cause of its error is the only failure, or a group of several.
    cause = error.__cause__
    if isinstance(cause, BaseExceptionGroup):
        cause = cause.exceptions[0]
    system_error = cause if isinstance(cause, OSError) else error
    if isinstance(system_error, ConnectionRefusedError):
        return "connection refused"  # asyncio replaces this message with "Connect call failed"
    return system_error.strerror or str(system_error)
