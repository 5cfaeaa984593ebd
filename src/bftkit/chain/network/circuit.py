"""Copy bytes between two sockets. A sentry cannot read them, and keeps so few that a vote finds no long queue here."""

import socket
from typing import Final

import anyio

from bftkit.chain.network.budget import Budget
from bftkit.chain.network.sockets import KERNEL_UNSENT_BYTES, keep_queue_short, while_readable
from bftkit.platform import round_trip_s

IDLE_TICKS: Final = 60
"""Number of ticks without a byte in one direction after which a circuit ends. Its ends send a heartbeat at each."""

NEAR_S: Final = 0.002
"""The longest round trip at which `NEAR_BUFFER_BYTES` still carry more than 100 Mbit/s."""

NEAR_BUFFER_BYTES: Final = 32_768
"""What the kernel receives from a near ward before that must wait. A faster ward would fill megabytes with a block."""


class _Direction:
    """Copies from one socket to the other, at the expense of the sender's budget."""

    def __init__(self, source: socket.socket, sink: socket.socket, budget: Budget) -> None:
        self._source = source
        self._sink = sink
        self._budget = budget
        self._unsent = b""
        self._has_ended = False
        self.idle_ticks: int = 0

    async def run(self, circuit: anyio.CancelScope) -> None:
        while not self._has_ended:
            await self._budget.wait()
            if self._copy():
                await while_readable(self._source, lambda: self._budget.has_credit() and self._copy())
            elif not self._has_ended:
                await anyio.wait_writable(self._sink)
        circuit.cancel()

    def _copy(self) -> bool:
        """Move some bytes, and return whether only the source has to be awaited."""
        with self._budget:
            try:
                self._unsent = self._unsent or self._source.recv(KERNEL_UNSENT_BYTES)
                if not self._unsent:
                    raise ConnectionResetError
                self._unsent = self._unsent[self._sink.send(self._unsent) :]
                self.idle_ticks = 0
            except BlockingIOError:
                pass
            except OSError:  # both ends notice that their connection is lost
                self._has_ended = True
        return not (self._unsent or self._has_ended)


class Circuit:
    """The sockets of a ward and of one of its peers, which the caller closes."""

    def __init__(self, ward: socket.socket, ward_budget: Budget, peer: socket.socket, peer_budget: Budget) -> None:
        keep_queue_short(ward)
        keep_queue_short(peer)
        if (trip_s := round_trip_s(ward)) is not None and trip_s < NEAR_S:
            ward.setsockopt(socket.SOL_SOCKET, socket.SO_RCVBUF, NEAR_BUFFER_BYTES)
        self._directions = _Direction(ward, peer, ward_budget), _Direction(peer, ward, peer_budget)
        self._lifetime = anyio.CancelScope()

    async def run(self) -> None:
        """Copy until either socket is closed or idle."""
        with self._lifetime:
            async with anyio.create_task_group() as tasks:
                for direction in self._directions:
                    tasks.start_soon(direction.run, self._lifetime)

    def tick(self) -> None:
        """End the circuit if one of its ends has vanished, or does not read."""
        for direction in self._directions:
            direction.idle_ticks += 1
            if direction.idle_ticks > IDLE_TICKS:
                self._lifetime.cancel()
