"""Dial a member that may be at one of several addresses (based on "Happy Eyeballs", RFC 8305)."""

from collections.abc import Callable, Sequence
from typing import Final

import anyio
from anyio.abc import SocketStream

from bftkit.errors import BftkitError
from bftkit.host.network.authenticator import Authenticator, NoHandshake, NotDialled
from bftkit.host.network.connection import FramedConnection, close_stream
from bftkit.host.network.dialer import open_stream

NEXT_ADDRESS_S: Final = 0.1
"""Seconds to wait before trying the next address in parallel, because stale addresses often never respond."""
MAX_ADDRESSES: Final = 8
"""Maximum number of addresses per search.

The limit is needed because a faulty member could announce new addresses indefinitely.
"""


class MemberSearch:
    """An attempt to connect to a member that may have several addresses.

    The addresses are tried in order, and the first successful connection is used.
    """

    def __init__(self, endpoint: Authenticator, name: str, candidates: Callable[[], Sequence[str]]) -> None:
        """Create a search for the member `name`.

        `candidates` is polled during the search, so new addresses are tried promptly. It must return no addresses once
        the member has connected inbound.
        """
        self.failures: dict[str, BftkitError] = {}
        """The error for each failed address."""
        self._endpoint = endpoint
        self._name = name
        self._candidates = candidates
        self._tried: list[str] = []
        self._found: FramedConnection | None = None
        self._ended = anyio.Event()
        # One handshake at a time: two addresses may lead to the member, and its second connection would end the first.
        self._handshake = anyio.Lock()

    async def run(self) -> FramedConnection:
        """Return an authenticated connection to the member.

        Raises:
            HandshakeRefused: Every address failed. An explicit refusal is reported in preference to a connection error.
        """
        try:
            async with anyio.create_task_group() as tasks:
                while self._found is None:
                    untried = [address for address in self._candidates() if address not in self._tried]
                    if untried and len(self._tried) < MAX_ADDRESSES:
                        self._tried.append(untried[0])
                        tasks.start_soon(self._try, untried[0])
                    elif len(self.failures) == len(self._tried):
                        break
                    self._ended = anyio.Event()
                    with anyio.move_on_after(NEXT_ADDRESS_S):
                        await self._ended.wait()
                tasks.cancel_scope.cancel()
        except BaseException:
            if self._found is not None:
                self._found.close("this side has stopped")
                await self._found.run()  # closes the socket
            raise
        if self._found is None:
            raise self._failure()
        return self._found

    async def _try(self, address: str) -> None:
        try:
            stream = await open_stream(address, self._endpoint.tuning)
            if self._handshake.locked():
                # The member would time out this stream while an unresponsive address holds the lock.
                await close_stream(stream)
                async with self._handshake:
                    if self._found is None:
                        await self._authenticate(await open_stream(address, self._endpoint.tuning), address)
            else:
                self._handshake.acquire_nowait()
                try:
                    await self._authenticate(stream, address)
                finally:
                    self._handshake.release()
        except BftkitError as error:
            self.failures[address] = error
        self._ended.set()

    async def _authenticate(self, stream: SocketStream, address: str) -> None:
        # A second connection would end the one that works.
        if self._found is not None or not self._candidates():
            await close_stream(stream)
            raise NoHandshake(f"{self._name} is already connected")
        self._found = await self._endpoint.authenticate(stream, address, initiator=True, expected_name=self._name)

    def _failure(self) -> BftkitError:
        if not self._tried:
            return NotDialled(f"cannot connect: no address is known for {self._name}; add one to [peers]")
        errors = [self.failures[address] for address in self._tried]
        refusal = next((error for error in errors if not isinstance(error, NoHandshake)), None)
        if refusal is not None or len(errors) == 1:
            return refusal or errors[0]
        kind = NotDialled if isinstance(errors[0], NotDialled) else NoHandshake
        return kind(", ".join(f"{self.failures[address]} ({address})" for address in self._tried))
