"""A stream for tests of a connection in virtual time."""

from collections.abc import Callable
from typing import NoReturn

import anyio


class StalledPeer:
    """The stream to a peer that sends the same bytes for every read, and reads nothing."""

    def __init__(self, data: bytes = b"") -> None:
        self._data = data

    async def receive(self, max_bytes: int = 0) -> bytes:
        return self._data

    async def deliver(self, on_bytes: Callable[[bytes], None]) -> NoReturn:
        while True:
            await anyio.sleep(0 if self._data else float("inf"))
            on_bytes(self._data)

    def stop_delivery(self) -> None:
        pass

    def decrypt(self, data: bytes) -> bytes:
        return data

    def write(self, item: bytes) -> bool:
        return False

    async def send(self, item: bytes) -> None:
        await anyio.sleep_forever()

    async def aclose(self) -> None:
        pass
