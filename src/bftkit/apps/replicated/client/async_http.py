"""The connections of `Client`, on aiohttp.

aiohttp needs far less CPU time for a request than httpx, and also has WebSockets.
"""

import asyncio
import ssl
from collections import defaultdict
from collections.abc import AsyncGenerator
from contextlib import suppress
from typing import Final

import aiohttp

from bftkit.apps.replicated.client.connections import CLOSE_S, CLOSED, MAX_RESPONSE_BYTES, PING_S, TOO_LONG, Request
from bftkit.apps.replicated.client.retry import Attempt, Failure, failure_of
from bftkit.errors import ConfigurationError
lazy from bftkit.chain import require_file_descriptors

MAX_REQUESTS: Final = 100
"""The number of requests in flight to one node, unless its chain is slow. See `_Slots`."""

MAX_SLOW_REQUESTS: Final = 4_000
"""The number for a slow chain. By default, a node accepts 4,096 for a token, with its WebSockets."""

SLOW_S: Final = 0.1
"""The time from which a response is slow, in seconds."""

NO_SLOT: Final = Failure("unreached", "this client has had too many other requests open at the node")


class _Slots(asyncio.Semaphore):
    """Limits the requests to one node, each of which needs a connection.

    Few connections are cheaper than many, and they keep a quick chain busy. On a slow chain they would limit the rate
    of commands, so a slow result for which other requests have waited adds a slot for each `SLOW_S` that it has taken.
    A slow read adds none, because it may show that the node is busy.
    """

    def __init__(self) -> None:
        super().__init__(MAX_REQUESTS)
        self._count = MAX_REQUESTS

    def on_response(self, seconds: float) -> None:
        """Note how long a successful command has taken. It still has its slot."""
        if seconds < SLOW_S or not self.locked():
            return
        with suppress(ConfigurationError):  # the program needs files too
            for _ in range(min(int(seconds / SLOW_S), MAX_SLOW_REQUESTS - self._count)):
                require_file_descriptors(self._count + 1)
                self._count += 1
                self.release()


class AsyncConnections:
    """Implements `Connections` for the running event loop."""

    def __init__(self, headers: dict[str, str], tls: ssl.SSLContext | None) -> None:
        try:
            asyncio.get_running_loop()
        except RuntimeError:
            raise ConfigurationError("Client needs asyncio or uvloop; it does not run on trio") from None
        self._session = aiohttp.ClientSession(
            connector=aiohttp.TCPConnector(limit=0, ssl=tls or True),
            headers=headers,
            auto_decompress=False,
            timeout=aiohttp.ClientTimeout(),
            cookie_jar=aiohttp.DummyCookieJar(),
            middlewares=[_refuse_redirect],
        )
        self._slots: dict[str, _Slots] = defaultdict(_Slots)

    async def sleep(self, seconds: float) -> None:
        """Wait."""
        await asyncio.sleep(seconds)

    async def send(self, attempt: Attempt, request: Request) -> bytes | Failure:
        """Make one HTTP request."""
        method, url = "GET" if request.body is None else "POST", attempt.url + request.path
        clock = asyncio.get_running_loop().time
        deadline = clock() + attempt.timeout_s
        has_slot, slots = False, self._slots[attempt.url]
        try:
            # A request that gets its slot in the last moment would only occupy the node.
            async with asyncio.timeout(attempt.timeout_s / (2 if slots.locked() else 1)) as limit, slots:
                has_slot, sent_at = True, clock()
                if (limit.when() or 0) < deadline:
                    limit.reschedule(deadline)
                headers = request.headers_within(deadline - sent_at)
                if self._session.closed:
                    return CLOSED
                async with self._session.request(method, url, data=request.body, headers=headers) as response:
                    body = bytearray()
                    while part := await response.content.readany():
                        body += part
                        if len(body) > MAX_RESPONSE_BYTES:
                            return TOO_LONG
                if response.status == 200 and request.is_command:
                    slots.on_response(clock() - sent_at)
        except (aiohttp.ClientError, OSError) as error:
            return _failure(error) if has_slot else NO_SLOT
        return bytes(body) if response.status == 200 else failure_of(response.status, bytes(body))

    async def listen(self, attempt: Attempt, request: Request) -> AsyncGenerator[bytes | Failure]:
        """Open a WebSocket, and yield its messages. Pings detect a node that hangs."""
        socket, failure = None, CLOSED
        try:
            if not self._session.closed:
                async with asyncio.timeout(attempt.timeout_s):
                    socket = await self._session.ws_connect(
                        attempt.url + request.path,
                        protocols=["msgpack"],
                        heartbeat=PING_S,
                        timeout=aiohttp.ClientWSTimeout(ws_close=CLOSE_S),
                        max_msg_size=MAX_RESPONSE_BYTES,
                    )
                    if request.body is not None:
                        await socket.send_bytes(request.body)
                    message = await socket.receive()
                while message.type is aiohttp.WSMsgType.BINARY:
                    yield message.data
                    message = await socket.receive()
                is_text = message.type is aiohttp.WSMsgType.TEXT
                failure = failure_of(101, message.data) if is_text else Failure("lost", "the WebSocket has closed")
        except (aiohttp.ClientError, OSError) as error:
            failure = _failure(error)
        except AssertionError:  # raised by `ws_connect` if the session is closed just after the handshake
            if not self._session.closed:
                raise
        finally:
            if socket is not None:
                await socket.close()
        yield failure

    async def close(self) -> None:
        """Close all connections."""
        await self._session.close()


async def _refuse_redirect(request: aiohttp.ClientRequest, send: aiohttp.ClientHandlerType) -> aiohttp.ClientResponse:
    """`ws_connect` has no option for this."""
    response = await send(request)
    if 300 <= response.status < 400:
        response.close()
        raise aiohttp.ClientResponseError(response.request_info, (), status=response.status)
    return response


def _failure(error: Exception) -> Failure:
    """Keep only the text of an error, because its attributes have the token."""
    if isinstance(error, aiohttp.ClientResponseError):
        return failure_of(error.status)
    is_unreached = isinstance(error, aiohttp.ClientConnectorError)
    return Failure("unreached" if is_unreached else "lost", str(error) or type(error).__name__)
