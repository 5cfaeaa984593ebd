"""Translate between h11's events and the ASGI messages of one HTTP request."""

from functools import lru_cache
from http.client import responses

import anyio
import h11
from starlette.types import Message

from bftkit.web.peer_socket import ConnectionEnd, PeerSocket
from bftkit.web.request_parser import MAX_HEAD_BYTES, RequestParser

_CLOSE = (b"connection", b"close")
_END = h11.EndOfMessage()


@lru_cache(maxsize=256)
def _response(status: int, headers: tuple[tuple[bytes, bytes], ...]) -> h11.Response:
    """Validate a response's headers, which most responses have in common."""
    return h11.Response(status_code=status, headers=list(headers), reason=responses.get(status, ""))


class HttpExchange:
    """One request and its response."""

    def __init__(self, peer: PeerSocket, parser: RequestParser) -> None:
        self.peer: PeerSocket = peer
        self.parser: RequestParser = parser
        self._omits_body = False
        self._head = b""
        """The response's headers, while they wait to be written together with the body."""
        self._is_over = False
        self._needs_input = False
        self._listeners: list[anyio.CancelScope] = []

    async def read_request(self) -> h11.Request | None:
        """Discard the unread body of the previous request, and return this request, or None if there is none.

        Raises:
            h11.RemoteProtocolError: The request is malformed, or its headers are too large.
        """
        parser, has_waited = self.parser, False
        while True:
            if parser.their_state is h11.DONE:
                parser.start_next_cycle()
            event = parser.next_event()
            if type(event) is h11.Request:
                if not has_waited:  # pipelined requests must not monopolize the event loop
                    await self.peer.pause(parser.buffered)
                self._omits_body = event.method == b"HEAD"
                return None if self.peer.is_lost else event
            if event is h11.NEED_DATA:
                await (self.peer.pause(parser.buffered) if parser.unparsed else self._read())
                if self.peer.is_lost:
                    return None
                has_waited = True
            elif not isinstance(event, h11.Data | h11.EndOfMessage):
                return None

    async def receive(self) -> Message:
        """Return the next part of the request's body; after the last part, wait for the exchange to end."""
        parser, body = self.parser, bytearray()
        while parser.their_state is h11.SEND_BODY and not self._is_over:
            if self._needs_input:
                await (self.peer.pause(parser.buffered) if parser.unparsed else self._read())
                self._needs_input = False
                if self.peer.is_lost:
                    self._end()
                    break
            try:
                event = parser.next_event()
            except h11.RemoteProtocolError as error:
                await self.refuse_malformed(error)
                break
            if isinstance(event, h11.Data):
                body += event.data
            elif body or event is not h11.NEED_DATA:
                self._needs_input = event is h11.NEED_DATA
                return {"type": "http.request", "body": bytes(body), "more_body": self._needs_input}
            else:
                if parser.they_are_waiting_for_100_continue:
                    self.inform(100, [])
                self._needs_input = True
        await self._await_end()
        return {"type": "http.disconnect"}

    async def _read(self) -> None:
        if data := await self.peer.receive():
            self.parser.unparsed += data
            if self.peer.turn is not None:
                await self.peer.pause(self.parser.buffered)
        else:
            self._end()

    async def _await_end(self) -> None:
        """Wait until the response is complete or the peer has disconnected."""
        with anyio.CancelScope() as scope:
            self._listeners.append(scope)
            try:
                while not self._is_over:
                    # Only a read reveals a disconnect, but further pipelined requests must stay in the socket.
                    if self._listeners[0] is not scope or self.parser.buffered_bytes > MAX_HEAD_BYTES:
                        await anyio.sleep_forever()
                    await self._read()
            finally:
                self._listeners.remove(scope)

    def _end(self) -> None:
        self._is_over = True
        for scope in self._listeners:
            scope.cancel()

    def inform(self, status: int, headers: list[tuple[bytes, bytes]]) -> None:
        """Write an informational (1xx) response."""
        response = h11.InformationalResponse(status_code=status, headers=headers, reason=responses[status])
        self.peer.write(self.parser.send(response))

    async def send(self, message: Message) -> None:
        """Send a part of the response, or discard it if the exchange has ended.

        The call waits for earlier output first, so a cancelled call has sent nothing.
        """
        await self.peer.drain()
        if self._is_over or self.peer.is_lost:
            self._end()
            await anyio.lowlevel.checkpoint()
        elif message["type"].endswith("http.response.start"):
            status, headers = message["status"], list(message.get("headers", ()))
            if self.parser.they_are_waiting_for_100_continue:  # the peer may or may not send the body now
                headers.append(_CLOSE)
            head = self.parser.send(_response(status, tuple(map(tuple, headers))))
            if b"content-length" in dict(headers):
                self._head = head
            else:
                self.peer.write(head)
        else:
            data, self._head = self._head, b""
            if (body := message.get("body")) and not self._omits_body:
                data += self.parser.send(h11.Data(body))
            if not message.get("more_body"):
                data += self.parser.send(_END)
                self._end()
            self.peer.write(data)

    async def refuse(self, status: int, reason: str) -> None:
        """End the exchange with an error that closes the connection, unless a response has already begun."""
        if self.parser.our_state in (h11.IDLE, h11.SEND_RESPONSE):
            body = f"{reason}\n".encode()
            headers = [(b"content-type", b"text/plain; charset=utf-8"), (b"content-length", b"%d" % len(body)), _CLOSE]
            await self.send({"type": "http.response.start", "status": status, "headers": headers})
            await self.send({"type": "http.response.body", "body": body})
        self._end()

    async def refuse_malformed(self, error: h11.RemoteProtocolError) -> None:
        """End the exchange because the peer has violated the protocol."""
        self.peer.end = ConnectionEnd.MALFORMED
        await self.refuse(error.error_status_hint, f"malformed request: {error!s:.200}")
