"""Uvicorn's protocol for `httptools`, with what the RPC's clients need of it and the bounds that it lacks."""

from typing import Any

import httptools

MAX_HEAD_BYTES = 1 << 20
"""The size of a request's URL and headers, as in CometBFT."""

MAX_PIPELINED = 32
"""Number of requests that may wait behind a connection's current one."""

MAX_COMMAS = 1_024
"""Number of commas in a request's headers. A WebSocket's handshake parses lists in Python, and cannot be paused."""


class _Reply:
    """Takes the place of the transport for one reply, and sends its head together with its body."""

    def __init__(self, transport: Any, *, has_body: bool) -> None:
        self.close, self.is_closing, self._write = transport.close, transport.is_closing, transport.write
        self._awaits_head, self._head = has_body, b""

    def write(self, data: bytes) -> None:
        if self._awaits_head and not data.startswith(b"HTTP/1.1 100 "):
            self._awaits_head, self._head = False, data
        elif not self.is_closing():  # of several pipelined requests, uvicorn tells only the last that it is closed
            self._write(self._head + data)
            self._head = b""


def adapted(protocol: Any) -> Any:
    """Return a subclass of uvicorn's protocol. The methods `on_...` are the callbacks of `httptools`."""

    class Adapted(protocol):  # type: ignore[misc]
        _head_bytes = 0
        is_pipelining = False
        """Whether the last request has begun before the previous one's reply."""

        def connection_made(self, transport: Any) -> None:
            super().connection_made(transport)
            resume = self.flow.resume_reading  # uvicorn would read on while requests are waiting
            self.flow.resume_reading = lambda: None if self.pipeline else resume()

        def data_received(self, data: bytes) -> None:
            self._head_bytes += len(data)
            self._unset_keepalive_if_required()
            try:
                while data:
                    data = self._parse(data)
                if self._head_bytes > MAX_HEAD_BYTES:
                    self.send_400_response("The URL and the headers are too long.")
            except httptools.HttpParserError:
                self.send_400_response("Invalid HTTP request received.")

        def _parse(self, data: bytes) -> bytes:
            """Parse bytes, and return those that must be parsed again."""
            try:
                self.parser.feed_data(data)
            except httptools.HttpParserUpgrade as upgrade:
                is_busy = self.cycle is not None and not self.cycle.response_complete
                if (method := self.parser.get_method()) != b"CONNECT" and not self._should_upgrade():
                    # The parser skips the body of any upgrade, such as Java's to h2c. So a new one reads the request
                    # again without that header (RFC 9110 §7.8).
                    line = b" ".join([method, self.url, b"HTTP/" + self.parser.get_http_version().encode()])
                    headers = [name + b": " + value for name, value in self.headers if name != b"upgrade"]
                    self.parser: Any = httptools.HttpRequestParser(self)
                    return b"\r\n".join([line, *headers, b"", data[upgrade.args[0] :]])
                if method == b"CONNECT" or is_busy:
                    raise httptools.HttpParserError from None
                self.handle_websocket_upgrade()
            return b""

        def on_message_begin(self) -> None:
            self.is_pipelining = self.cycle is not None and not self.cycle.response_complete
            super().on_message_begin()

        def on_headers_complete(self) -> None:
            if len(self.pipeline) >= MAX_PIPELINED:
                raise ValueError("too many requests are pipelined")  # stops the parser
            if sum(value.count(b",") for _, value in self.headers) > MAX_COMMAS:
                raise ValueError("the headers have too many commas")
            if not self.parser.should_upgrade():
                # Uvicorn cannot split a URL above 64 KiB, and a transaction in a query may be longer.
                self.url: bytes
                self.url, _, query = self.url.partition(b"?")
                super().on_headers_complete()
                self.scope["query_string"] = query
                self.cycle.transport = _Reply(self.transport, has_body=self.scope["method"] != "HEAD")
            elif self._should_upgrade():
                super().on_headers_complete()

        def on_body(self, body: bytes) -> None:
            self._head_bytes = max(0, self._head_bytes - len(body))
            super().on_body(body)

        def on_message_complete(self) -> None:
            if not self.parser.should_upgrade():
                self._head_bytes = 0
                super().on_message_complete()

    return Adapted
