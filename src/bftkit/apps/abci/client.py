"""The client of ABCI's socket protocol.

Each message follows its length as a varint, which is signed in 0.34. Responses come in the order of the requests, and
the application may hold them back until it gets a `Flush`.
"""

import asyncio  # noqa: TID251 - the node runs only on asyncio, and a stream of anyio needs a task for each direction
import logging
import time
from collections.abc import AsyncIterator, Awaitable, Callable, Sequence
from contextlib import ExitStack, asynccontextmanager, suppress
from dataclasses import dataclass, field
from functools import partial
from typing import Any, Literal, NamedTuple

import anyio
from google.protobuf.message import DecodeError

from bftkit import ApplicationError
from bftkit.apps.abci.messages import Message, Request, Response, text, unknown_fields

Version = Literal["0.34", "0.38"]

MAX_RESPONSE_BYTES = 2**31 - 1
"""The size of protobuf's largest message. A lower limit could keep every node from executing a decided block."""

REPORT_INTERVAL_S = 10
"""Time between two log lines about an application that is unreachable or does not answer."""

RETRY_S = 0.1
"""Time between two attempts to connect."""

DRAIN_S = 5.0
"""How long a stop waits for the responses to calls outside a block, such as `Query`."""

_FLUSH = Request(flush={})
_logger = logging.getLogger("bftkit.abci")


def method_name(kind: str) -> str:
    """Turn the name of a request's field, such as "check_tx", into the specification's name."""
    return kind.title().replace("_", "")


def frame(message: Message, version: Version) -> bytes:
    """Encode a message with its length."""
    data: bytes = message.SerializeToString()
    return _varint(len(data) << (version == "0.34")) + data


def _varint(number: int) -> bytes:
    return number.to_bytes() if number < 0x80 else (number & 0x7F | 0x80).to_bytes() + _varint(number >> 7)


def take_frame(buffer: bytearray, version: Version) -> bytes | None:
    """Remove the first message from a buffer, or return None if it is incomplete.

    Raises:
        ValueError: The length is invalid.
    """
    length = 0
    for index, byte in enumerate(buffer[:5]):
        length |= (byte & 0x7F) << 7 * index
        if byte < 0x80:
            length, is_negative = divmod(length, 2) if version == "0.34" else (length, 0)
            if is_negative or length > MAX_RESPONSE_BYTES:
                break
            if len(buffer) < (end := index + 1 + length):
                return None
            data = bytes(memoryview(buffer)[index + 1 : end])
            del buffer[:end]
            return data
    else:
        if len(buffer) < 5:
            return None
    raise ValueError(f"its length is negative or exceeds {MAX_RESPONSE_BYTES:,} bytes")


@dataclass
class _Exchange:
    """Requests that were sent together, and their responses so far."""

    kinds: list[str]
    responses: list[Message] = field(default_factory=list)
    done: asyncio.Event = field(default_factory=asyncio.Event)
    since: float = field(default_factory=time.monotonic)

    @property
    def awaited(self) -> str:
        return self.kinds[len(self.responses)]


class Connection(asyncio.Protocol):
    """One connection to the application, with one exchange at a time.

    A caller may be cancelled at any time, because the event loop sends its requests and reads the responses.
    """

    def __init__(self, version: Version, siblings: list[Connection]) -> None:
        self._version, self._siblings = version, siblings
        self._transport: Any = None
        self._buffer = bytearray()
        self._exchange: _Exchange | None = None
        self._has_answered = False
        self._reported: set[str] = set()
        """The methods whose responses have had unknown fields."""
        self._scope = anyio.CancelScope(shield=True)
        self._error: ApplicationError | None = None
        self._has_failed = anyio.Event()

    @property
    def has_failed(self) -> bool:
        """Whether the application has closed the connection, or has broken the protocol."""
        return self._error is not None

    async def watch(self) -> None:
        """Report an application that is silent, and raise the error of a lost connection or a malformed response.

        Only `close` ends this call otherwise, so that a node that is cancelled can finish its block.
        """
        with self._scope:
            pause = REPORT_INTERVAL_S / 2
            while self._error is None:
                # An exchange has no timeout, because a migration may take hours. The node does not vote meanwhile.
                with anyio.move_on_after(pause) as waiting:
                    await self._has_failed.wait()
                waited = time.monotonic() - self._exchange.since if self._exchange else 0
                if is_silent := waiting.cancelled_caught and waited >= REPORT_INTERVAL_S:
                    _logger.warning("%s", self._failure(f"has been silent for {waited:.0f} s"))
                pause = REPORT_INTERVAL_S if is_silent else REPORT_INTERVAL_S / 2
            if self._exchange is not None:
                self._exchange.done.set()
            raise self._error

    def close(self) -> None:
        """End `watch`, and close the socket."""
        self._scope.cancel()
        self._transport.abort()

    async def wait_until_idle(self) -> None:
        """Wait until the application has answered all requests, including those of a caller that was cancelled."""
        while self._exchange is not None and self._error is None:
            await self._exchange.done.wait()
        if self._error is not None:
            raise ApplicationError(str(self._error))

    async def exchange(self, requests: Sequence[Message]) -> list[Message]:
        """Send requests without waiting in between, and return a `Response` for each."""
        await self.wait_until_idle()
        sent = (*requests, _FLUSH)
        data = b"".join([frame(request, self._version) for request in sent])
        self._exchange = exchange = _Exchange([request.WhichOneof("value") for request in sent])
        if not self._transport.is_closing():  # otherwise `connection_lost` follows
            self._transport.write(data)
        await exchange.done.wait()
        if len(exchange.responses) < len(sent):
            raise ApplicationError(str(self._error))
        return exchange.responses[:-1]

    async def call(self, kind: str, **fields: object) -> Message:
        """Send one request, such as "commit", and return the body of its response.

        Raises:
            ApplicationError: The application has answered with an exception.
        """
        [response] = await self.exchange([Request(**{kind: fields})])
        return body_of(response, kind)

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        """Keep the transport."""
        self._transport = transport

    def data_received(self, data: bytes) -> None:
        """Take the responses that are complete."""
        self._buffer += data
        try:
            while self._buffer and (message := take_frame(self._buffer, self._version)) is not None:
                self._accept(Response.FromString(message))
        except (ValueError, DecodeError) as error:
            self._fail(self._failure(f"has sent a malformed message ({error})"))
        except ApplicationError as error:
            self._fail(error)

    def connection_lost(self, _: Exception | None) -> None:
        """Fail, because an application never closes a connection."""
        self._fail(self._failure("has closed the connection"))

    def _fail(self, error: ApplicationError) -> None:
        self._error = self._error or error
        self._transport.abort()
        self._has_failed.set()

    def _accept(self, response: Message) -> None:
        exchange, kind = self._exchange, response.WhichOneof("value")
        if exchange is None or kind not in (exchange.awaited, "exception"):
            raise self._failure(f"has sent an unexpected response ({method_name(kind or 'unknown')})")
        self._has_answered = True
        if kind != "flush" and kind not in self._reported and (unknown := unknown_fields(getattr(response, kind))):
            self._reported.add(kind)
            _logger.warning(
                "the response to %s has fields that this node does not know: %s", method_name(kind), ", ".join(unknown)
            )
        exchange.responses.append(response)
        if len(exchange.responses) == len(exchange.kinds):
            self._exchange = None
            exchange.done.set()

    def _failure(self, what: str) -> ApplicationError:
        """Describe a failure. An idle connection may be the first to notice that another call has ended the program."""
        exchanges = [each._exchange for each in (self, *self._siblings) if each._exchange is not None]
        for exchange in exchanges:
            for kind, response in zip(exchange.kinds, exchange.responses, strict=False):
                if response.HasField("exception"):
                    return ApplicationError(f"the application {what} after {_exception_in(response, kind)}")
        during = f" during {method_name(exchanges[0].awaited)}" if exchanges else ""
        if not any(each._has_answered for each in self._siblings):
            during += f"; does it speak ABCI {self._version} over a socket, and not another version or gRPC?"
        return ApplicationError(f"the application {what}{during}")


def _exception_in(response: Message, kind: str) -> str:
    return f"{method_name(kind)} has failed: {text(response.exception.error):.1000}"


def body_of(response: Message, kind: str) -> Message:
    """Return the body of a response, or raise ApplicationError if it is an exception."""
    if response.HasField("exception"):
        raise ApplicationError(_exception_in(response, kind))
    return getattr(response, kind)


class Connections(NamedTuple):
    """The four connections that an application expects."""

    query: Connection
    snapshot: Connection
    mempool: Connection
    consensus: Connection


@asynccontextmanager
async def connected(
    address: str | tuple[str, int], version: Version, run: Callable[[Callable[[], Awaitable[None]]], Any]
) -> AsyncIterator[Connections]:
    """Connect to the application, and cancel the block if a connection fails. `run` awaits each connection's task."""
    opened: list[Connection] = []
    try:
        for _ in Connections._fields:
            opened.append(await _connect(address, partial(Connection, version, opened)))
    except BaseException:
        for connection in opened:
            connection.close()
        raise
    async with anyio.create_task_group() as tasks:
        with ExitStack() as stack:
            for connection in opened:
                stack.callback(connection.close)
                tasks.start_soon(run, connection.watch)
            try:
                yield Connections(*opened)
            finally:
                # Closing earlier could cut a request in two, or reset the connection under a response.
                with anyio.move_on_after(DRAIN_S, shield=True), suppress(ApplicationError):
                    for connection in opened:
                        await connection.wait_until_idle()


async def _connect(address: str | tuple[str, int], create: Callable[[], Connection]) -> Connection:
    """Connect to a Unix socket or a TCP port. Wait for as long as nothing listens there."""
    loop, next_report = asyncio.get_running_loop(), 0.0
    while True:
        try:
            if isinstance(address, str):
                return (await loop.create_unix_connection(create, address))[1]
            return (await loop.create_connection(create, *address))[1]
        except OSError as error:
            if (now := anyio.current_time()) >= next_report:
                next_report = now + REPORT_INTERVAL_S
                shown = address if isinstance(address, str) else f"{address[0]}:{address[1]}"
                _logger.warning("waiting for the application at %s: %s", shown, error)
        await anyio.sleep(RETRY_S)
