"""Translate between the frames of the `websockets` library and the ASGI messages of one WebSocket."""

import logging

import anyio
import h11
from starlette.types import ASGIApp, Message, Scope
from websockets.datastructures import Headers
from websockets.exceptions import InvalidHeader
from websockets.frames import CloseCode, Frame, Opcode
from websockets.http11 import Request
from websockets.protocol import State
from websockets.server import ServerProtocol

from bftkit.web.http_exchange import HttpExchange
from bftkit.web.peer_socket import ConnectionEnd
from bftkit.web.upstream import WRITE_FRAMES

READER_RATE, READER_BURST_S = 1_024, 16
"""Inbound rate limit in bytes per second, and its burst length in seconds.

The limit is low because stream readers only need to send pings.
"""
MAX_MESSAGE_BYTES = 1_024
MAX_UNREAD_MESSAGES = 32
PING_S = 20.0
"""Seconds of silence after which the peer is pinged, and then disconnected."""

_frames_log = logging.getLogger("bftkit.web.frames")
_frames_log.setLevel(logging.ERROR)  # lower levels would log the content of messages


class WebSocketExchange:
    """An upgrade request and the WebSocket that follows it."""

    def __init__(self, http: HttpExchange, request: h11.Request) -> None:
        """Validate the upgrade request.

        Raises:
            h11.RemoteProtocolError: The request is not a valid WebSocket handshake.
        """
        try:
            headers = Headers((name.decode(), value.decode("latin-1")) for name, value in request.headers)
        except InvalidHeader as error:
            raise h11.RemoteProtocolError("invalid WebSocket handshake") from error
        response = ServerProtocol(logger=_frames_log).accept(Request("/", headers))
        is_complete = isinstance(http.parser.next_event(), h11.EndOfMessage) and not http.parser.buffered_bytes
        if response.status_code != 101 or (request.method, request.http_version) != (b"GET", b"1.1") or not is_complete:
            raise h11.RemoteProtocolError("invalid WebSocket handshake")
        self._headers = [(name.encode(), value.encode()) for name, value in response.headers.raw_items()]
        offered = ",".join(headers.get_all("sec-websocket-protocol"))
        self._subprotocols = offered.replace(",", " ").split()
        self._http, self._peer = http, http.peer
        self._protocol = ServerProtocol(state=State.OPEN, max_size=MAX_MESSAGE_BYTES, logger=_frames_log)
        self._arrived, self._unread = anyio.create_memory_object_stream[Message](MAX_UNREAD_MESSAGES)
        self._is_accepted = False
        self._paid_until = -float("inf")
        """The time at which the peer's rate limit is fully replenished."""

    async def run(self, app: ASGIApp, scope: Scope, close_s: float) -> None:
        """Run the application, then wait up to `close_s` seconds for the closing handshake."""
        scope = {
            **scope,
            "type": "websocket",
            "scheme": scope["scheme"].replace("http", "ws"),
            "subprotocols": self._subprotocols,
            "extensions": {"websocket.http.response": {}, WRITE_FRAMES: self.write_frames},
        }
        with self._arrived, self._unread:
            self._arrived.send_nowait({"type": "websocket.connect"})
            async with anyio.create_task_group() as tasks:
                tasks.start_soon(self._read)
                await app(scope, self._receive, self._send)
                if self._is_open:
                    self._protocol.send_close(CloseCode.GOING_AWAY)
                    self._flush()
                await self._peer.drain()
                tasks.cancel_scope.deadline = anyio.current_time() + (close_s if self._is_accepted else 0)

    @property
    def _is_open(self) -> bool:
        return self._is_accepted and self._protocol.state is State.OPEN and not self._peer.is_lost

    def write_frames(self, frames: bytes) -> bool:
        """Send complete WebSocket frames without waiting.

        Returns:
            True on success, or False if the send buffer is full or the connection is closing.
        """
        if self._peer.unsent or not self._is_open:
            return False
        self._peer.write(frames)
        return True

    async def _receive(self) -> Message:
        try:
            return await self._unread.receive()
        except anyio.EndOfStream:
            close = self._protocol.close_rcvd
            return {"type": "websocket.disconnect", "code": close.code if close else CloseCode.ABNORMAL_CLOSURE}

    async def _send(self, message: Message) -> None:
        await self._peer.drain()
        kind = message["type"]
        if kind.startswith("websocket.http."):
            await self._http.send(message)
        elif kind == "websocket.accept":
            chosen = [(b"sec-websocket-protocol", name.encode())] if (name := message.get("subprotocol")) else []
            self._http.inform(101, [*self._headers, *chosen, *message.get("headers", ())])
            self._is_accepted = True
        elif not self._is_accepted:
            await self._http.refuse(403, "WebSocket refused")
        elif not self._is_open:
            raise ConnectionResetError("the WebSocket is closed")
        elif kind == "websocket.close":
            self._protocol.send_close(message.get("code", CloseCode.NORMAL_CLOSURE), message.get("reason") or "")
        elif (text := message.get("text")) is not None:
            self._protocol.send_text(text.encode())
        else:
            self._protocol.send_binary(message["bytes"])
        self._flush()

    def _flush(self) -> None:
        self._peer.write(b"".join(self._protocol.data_to_send()))

    async def _read(self) -> None:
        """Process the peer's frames until the WebSocket closes, and ping a silent peer."""
        protocol, is_pinged = self._protocol, False
        with self._arrived:
            while not (self._peer.is_lost or protocol.close_rcvd or protocol.parser_exc):
                with anyio.move_on_after(PING_S) as silence:
                    if (data := await self._peer.receive()) and not self._take(data):
                        self._peer.abort(ConnectionEnd.MALFORMED)
                if not silence.cancelled_caught or self._peer.unsent:  # the socket itself detects a stalled reader
                    is_pinged = False
                elif is_pinged:
                    self._peer.abort(ConnectionEnd.STALLED)
                elif self._is_open:
                    protocol.send_ping(b"")
                    is_pinged = True
                self._flush()

    def _take(self, data: bytes) -> bool:
        """Process input, and return False if it comes too early or too fast, or is a fragmented or invalid message."""
        now = anyio.current_time()
        self._paid_until = max(self._paid_until, now) + len(data) / READER_RATE
        if not self._is_accepted or self._paid_until > now + READER_BURST_S:
            return False
        self._protocol.receive_data(data)
        try:
            for frame in self._protocol.events_received():
                if not (isinstance(frame, Frame) and frame.fin):
                    return False
                if frame.opcode is Opcode.TEXT:
                    self._arrived.send_nowait({"type": "websocket.receive", "text": str(frame.data, "utf-8")})
                elif frame.opcode is Opcode.BINARY:
                    self._arrived.send_nowait({"type": "websocket.receive", "bytes": bytes(frame.data)})
        except (UnicodeDecodeError, anyio.WouldBlock):
            return False
        return True
