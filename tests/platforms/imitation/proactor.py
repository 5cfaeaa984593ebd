"""The default event loop of Windows, with `select` in place of I/O completion ports.

The loop and its transports are those of the standard library, so `add_reader` and `add_signal_handler` are missing.
"""

import os
import select
import socket
from asyncio.proactor_events import BaseProactorEventLoop
from contextlib import suppress


class Proactor:
    def set_loop(self, loop):
        self.loop, self.pending = loop, []

    def start(self, connection, operation, *, writes=False):
        self.pending.append((future := self.loop.create_future(), connection, operation, writes))
        return future

    def recv(self, connection, size):
        return self.start(connection, lambda: connection.recv(size))

    def recv_into(self, connection, buffer):
        return self.start(connection, lambda: connection.recv_into(buffer))

    def send(self, connection, data):
        rest = bytearray(data)

        def send_all():
            while rest:
                del rest[: connection.send(rest)]
            return len(data)

        return self.start(connection, send_all, writes=True)

    def connect(self, connection, address):
        def finish():
            if code := connection.getsockopt(socket.SOL_SOCKET, socket.SO_ERROR):
                raise OSError(code, os.strerror(code))
            return connection

        with suppress(BlockingIOError):
            connection.connect(address)
        return self.start(connection, finish, writes=True)

    def select(self, timeout):
        self.pending = [each for each in self.pending if not each[0].done() and each[1].fileno() >= 0]
        readers, writers = ([each[1] for each in self.pending if each[3] == writes] for writes in (False, True))
        ready = select.select(readers, writers, [], timeout)
        for future, connection, operation, writes in self.pending:
            if connection in ready[writes]:
                try:
                    future.set_result(operation())
                except BlockingIOError:
                    continue
                except OSError as error:
                    future.set_exception(error)
        return []

    def close(self):
        self.pending = []


class ProactorLoop(BaseProactorEventLoop):
    def __init__(self):
        super().__init__(Proactor())
        self.call_soon(self._loop_self_reading)
