"""The load generator's connections to the validators' processes, and the `Clock` of real runs.

One thread serves sockets and timers with a plain selector, so a real run is the same sequential script as a simulated
one, and no task switches take CPU time from the members.
"""

import selectors
import socket
import time
from collections.abc import Callable, Sequence
from heapq import heappop, heappush
from itertools import count
from typing import Any, Protocol

from bftkit.bench.application import Call
from bftkit.bench.load.generator import Load
from bftkit.bench.ports import Address, socket_for
from bftkit.bench.real.messages import (
    ALL_STREAMS,
    CHALLENGE_BYTES,
    FROM_MEMBER,
    Orders,
    Replies,
    Status,
    Streams,
    Submit,
    framed,
    proof_for,
    take_messages,
)
from bftkit.bench.real.signed import transaction_of

RETRY_S = 0.05
"""Interval between attempts to reach a member that is down, and between checks that no process has ended."""
READ_BYTES = 1 << 18
MAX_SIGNED_AHEAD = 200_000
MAX_SIGNED_AHEAD_BYTES = 64 << 20
"""Bounds on the transactions that are signed before they are sent. The further ones are signed when they are due."""


class Members(Protocol):
    """What a load generator knows of a `Testnet`."""

    keys: list[bytes]
    controls: list[Address]
    secret: str

    def check(self) -> None:
        """Raise NotReady if a process is known to have failed."""
        ...


class _Line:
    """The connection to one member."""

    def __init__(self, member: int, connection: socket.socket) -> None:
        self.member, self.socket = member, connection
        self.received, self.unsent = bytearray(), bytearray()
        self.has_sent_proof = False


class Client:
    """Sends each call to all validators, and again to one that has restarted. Call `connect` first.

    Of several load generators, only the one with the first stream gives orders.
    """

    def __init__(self, testnet: Members, call_bytes: int, streams: Streams = ALL_STREAMS) -> None:
        self._streams = streams
        self._testnet, self._padding = testnet, bytes(call_bytes)
        self.orders: list[Orders] = [Orders() for _ in testnet.keys]
        """The orders for each member. Call `send_orders` after a change."""
        self.statuses: dict[int, Status] = {}
        """The last status of each connected member."""
        self._selector = selectors.DefaultSelector()
        self._lines: dict[int, _Line] = {}
        self._timers: list[tuple[float, int, Callable[..., None], tuple[Any, ...]]] = []
        self._order = count()

    def connect(self, load: Load) -> None:
        """Stay connected to all members. Their replies go to `load`."""
        self._load = load
        for member in range(len(self.orders)):
            self._dial(member)
        self._check_processes()

    def close(self) -> None:
        """Close all connections."""
        self._selector.close()
        for line in self._lines.values():
            line.socket.close()

    def is_complete(self) -> bool:
        """Return whether all members are connected to this client and to each other."""
        return sum(each.peers >= len(self.orders) - 1 for each in self.statuses.values()) == len(self.orders)

    def leader_votes(self, member: int) -> int:
        """Return how many members report a member as the leader of their engine."""
        return sum(each.leader == self._testnet.keys[member] for each in self.statuses.values())

    def submit(self, call: Call) -> None:
        """Send a call to the connected members."""
        data = self._framed(call)
        for member in self.statuses:
            self._lines[member].unsent += data

    def _framed(self, call: Call) -> bytes:
        return framed(Submit(self._streams.on_chain(call), self._padding))

    def send_orders(self) -> None:
        """Send each connected member its orders."""
        for member in self.statuses:
            self._lines[member].unsent += framed(self.orders[member])

    # --- The clock ---------------------------------------------------------------------------------------------------

    def now(self) -> float:
        """Return the monotonic time in seconds."""
        return time.monotonic()

    def after(self, seconds: float, function: Callable[..., None], *arguments: Any) -> None:
        """Schedule a call of a function."""
        heappush(self._timers, (self.now() + seconds, next(self._order), function, arguments))

    def wait(self, seconds: float, until: Callable[[], bool] | None = None) -> bool:
        """Serve the connections and the timers for a while, and return whether a condition has come true.

        Raises:
            NotReady: A member's process has ended although it was not killed.
        """
        timers, ends = self._timers, self.now() + seconds
        while until is None or not until():
            if (now := self.now()) >= ends:
                return False
            for line in self._lines.values():
                self._write(line)
            self._poll(min(timers[0][0], ends) - now)
            now = min(self.now(), ends)
            while timers[0][0] <= now:  # `_check_processes` is always among them
                _, _, function, arguments = heappop(timers)
                function(*arguments)
        return True

    # --- The connections ---------------------------------------------------------------------------------------------

    def _poll(self, seconds: float) -> None:
        for key, events in self._selector.select(seconds):
            if events & selectors.EVENT_READ:
                self._read(key.data)

    def _resend(self) -> bytes:
        """Return the calls in flight, for a member that has restarted."""
        return b"".join(map(self._framed, self._load.in_flight))

    def _check_processes(self) -> None:
        self.after(RETRY_S, self._check_processes)
        self._testnet.check()

    def _dial(self, member: int) -> None:
        address = self._testnet.controls[member]
        line = self._lines[member] = _Line(member, socket_for(address.host))
        line.socket.setblocking(False)
        line.socket.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
        line.socket.connect_ex(address)  # if the member is down, the first read fails
        self._selector.register(line.socket, selectors.EVENT_READ, line)

    def _hang_up(self, member: int) -> None:
        self._selector.unregister(connection := self._lines.pop(member).socket)
        connection.close()
        self.statuses.pop(member, None)
        self.after(RETRY_S, self._dial, member)

    def _write(self, line: _Line) -> None:
        if not line.unsent:
            return
        try:
            del line.unsent[: line.socket.send(line.unsent)]
        except BlockingIOError:
            pass
        except OSError:  # the next read fails too
            line.unsent.clear()
        self._selector.modify(line.socket, selectors.EVENT_READ | selectors.EVENT_WRITE * bool(line.unsent), line)

    def _read(self, line: _Line) -> None:
        member = line.member
        try:
            data = line.socket.recv(READ_BYTES)
        except BlockingIOError:
            return
        except OSError:
            data = b""
        if not data:
            self._hang_up(member)
        line.received += data
        if not line.has_sent_proof:
            if len(line.received) < CHALLENGE_BYTES:
                return
            line.unsent += proof_for(bytes(line.received[:CHALLENGE_BYTES]), self._testnet.secret)
            line.has_sent_proof = True
            del line.received[:CHALLENGE_BYTES]
        for message in take_messages(line.received, FROM_MEMBER):
            if isinstance(message, Replies):
                self._load.on_replies(self._streams.own(message.calls))
            else:
                if member not in self.statuses:  # behind a relay, only an answer shows that the member is up
                    orders = framed(self.orders[member]) if self._streams.first == 0 else b""
                    line.unsent += framed(self._streams) + orders + self._resend()
                self.statuses[member] = message


class SigningClient(Client):
    """Signs each call, and sends it to one validator. If a connection breaks, another validator gets the calls."""

    def __init__(self, testnet: Members, call_bytes: int, streams: Streams = ALL_STREAMS) -> None:
        super().__init__(testnet, call_bytes, streams)
        self._signed: dict[Call, bytes] = {}
        """The messages of calls that have not been sent yet."""

    def sign_ahead(self, answered: Sequence[int], calls: int) -> None:
        """Sign about so many of the next calls, given the number of answered calls of each stream."""
        calls = min(calls, MAX_SIGNED_AHEAD, MAX_SIGNED_AHEAD_BYTES // len(self._padding))
        for stream, first in enumerate(answered):
            for sequence in range(first + 1, first + 1 + calls // len(answered)):
                self._signed[stream, sequence] = self._framed((stream, sequence))

    def submit(self, call: Call) -> None:
        """Send a call to the member of its stream."""
        if members := [*self.statuses]:
            self._lines[members[call[0] % len(members)]].unsent += self._signed.pop(call, b"") or self._framed(call)

    def _framed(self, call: Call) -> bytes:
        on_chain = self._streams.on_chain(call)
        return framed(Submit(on_chain, transaction_of(on_chain, len(self._padding))))

    def _hang_up(self, member: int) -> None:
        lost = [*self._load.in_flight] if member in self.statuses else []
        super()._hang_up(member)
        for call in lost:
            self.submit(call)
