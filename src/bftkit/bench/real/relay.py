"""Emulate network delay and bandwidth for a local chain, without root privileges.

The relay listens on one port per caller and member, and forwards the bytes when they are due. It uses a plain
selector because an event loop's per-message task switches would take CPU time from the members.
"""

import selectors
import socket
import threading
import time
from collections import deque
from collections.abc import Callable, Iterator
from concurrent.futures import Future, ThreadPoolExecutor
from contextlib import contextmanager, suppress
from functools import partial
from heapq import heappop, heappush
from itertools import count

from bftkit.bench.experiment.network import Topology
from bftkit.bench.percentiles import Histogram
from bftkit.bench.real.messages import HOST

WINDOW_BYTES = 8 << 20
"""Maximum number of bytes in flight in one direction of a connection, like a TCP window."""
READ_BYTES = 256 << 10
RECORD_BYTES = 16 << 10
"""The read size on bandwidth-limited links.

The size matches a TLS record, because the receiver cannot use a partial record.
"""
QUEUE_S = 0.02
"""Queueing delay at which a link stops accepting bytes and applies backpressure to the sender."""
RETRY_S = 0.01
"""Retry interval for a partitioned link, a full window or a blocked receiver."""
EARLY_S = 0.0005
"""How early timers may fire, to compensate for selectors rounding timeouts up to whole milliseconds."""

End = int | None
"""A link endpoint, given as a member index or as None for the machine that all clients share."""


class _Flow:
    """One direction of a connection."""

    def __init__(self, source: socket.socket, sink: socket.socket, ends: tuple[End, End]) -> None:
        self.source, self.sink, self.ends = source, sink, ends
        self.chunks: deque[tuple[float, bytes]] = deque()
        """Pending data with its delivery time.

        An empty chunk marks the end of the stream.
        """
        self.held_bytes = 0


class Relay:
    """A TCP proxy that emulates the network links of one chain.

    Open ports with `listen`, serve them inside the `running` context, and call `close` at the end.
    """

    def __init__(self, network: Topology) -> None:
        self.partitions: tuple[frozenset[int], ...] = ()
        """The sets of members that are isolated from the other members.

        Data that crosses a partition is delayed instead of dropped, because TCP would retransmit it.
        """
        self.slow_ms: dict[End, float] = {}
        """Additional outgoing delay per member.

        Any thread may replace this attribute, `partitions` and `network`.
        """
        self.late_us: Histogram = Histogram()
        """Histogram of timer lateness, recorded while `is_timed` is set."""
        self.is_timed: bool = False
        self.network = network
        self._selector = selectors.DefaultSelector()
        self._sockets: set[socket.socket] = set()
        self._busy_until: dict[tuple[End, End], float] = {}
        self._timers: list[tuple[float, int, Callable[[_Flow], None], _Flow]] = []
        self._order = count()

    def listen(self, caller: End, member: int, member_port: int) -> int:
        """Listen for a caller's connections, forward them to `member_port`, and return the listening port."""
        listener = socket.create_server((HOST, 0), backlog=socket.SOMAXCONN)
        listener.setblocking(False)
        self._sockets.add(listener)
        accept = partial(self._accept, listener, caller, member, member_port)
        self._selector.register(listener, selectors.EVENT_READ, accept)
        return int(listener.getsockname()[1])

    @contextmanager
    def running(self) -> Iterator[Future[None]]:
        """Run the relay in a thread, and yield a future that receives the exception if the thread fails."""
        enough = threading.Event()
        with ThreadPoolExecutor(1, "relay") as thread:
            try:
                yield thread.submit(self._serve, enough)
            finally:
                enough.set()

    def close(self) -> None:
        """Close all ports and connections."""
        self._selector.close()
        for each in self._sockets:
            each.close()

    def _serve(self, enough: threading.Event) -> None:
        timers = self._timers
        while not enough.is_set():
            wait_s = timers[0][0] - EARLY_S - time.monotonic() if timers else RETRY_S
            for key, _ in self._selector.select(min(wait_s, RETRY_S)):
                key.data()
            until = time.monotonic() + EARLY_S
            while timers and timers[0][0] <= until:
                due, _, action, flow = heappop(timers)
                if flow.source in self._sockets:
                    if self.is_timed:
                        self.late_us.record(max(0, int((time.monotonic() - due) * 1e6)))
                    action(flow)

    def _at(self, due: float, action: Callable[[_Flow], None], flow: _Flow) -> None:
        heappush(self._timers, (due, next(self._order), action, flow))

    def _accept(self, listener: socket.socket, caller: End, member: int, member_port: int) -> None:
        try:
            near, _ = listener.accept()
        except BlockingIOError, ConnectionError:  # the caller has given up
            return
        far = socket.socket()
        for each in (near, far):
            each.setblocking(False)
            each.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
            self._sockets.add(each)
        far.connect_ex((HOST, member_port))  # if the member is down, the first read fails
        self._resume(_Flow(near, far, (caller, member)))
        self._resume(_Flow(far, near, (member, caller)))

    def _resume(self, flow: _Flow) -> None:
        if flow.held_bytes >= WINDOW_BYTES:
            self._at(time.monotonic() + RETRY_S, self._resume, flow)
        else:
            self._selector.register(flow.source, selectors.EVENT_READ, partial(self._read, flow))

    def _read(self, flow: _Flow) -> None:
        link, now = self.network.link(*flow.ends), time.monotonic()
        try:
            data = flow.source.recv(RECORD_BYTES if link.mbit else READ_BYTES)
        except BlockingIOError:
            return
        except OSError:
            data = b""
        sent = self._busy_until[flow.ends] = max(now, self._busy_until.get(flow.ends, now)) + link.sending_s(len(data))
        due = sent + (link.delay_ms + self.slow_ms.get(flow.ends[0], 0.0)) / 1000
        if not flow.chunks:
            self._at(due, self._write, flow)
        flow.chunks.append((due, data))
        flow.held_bytes += len(data)
        if not data or sent - now > QUEUE_S or flow.held_bytes >= WINDOW_BYTES:
            self._selector.unregister(flow.source)
            if data:
                self._at(max(now, sent - QUEUE_S), self._resume, flow)

    def _write(self, flow: _Flow) -> None:
        (sender, receiver), chunks, now = flow.ends, flow.chunks, time.monotonic()
        is_cut = None not in flow.ends and any((sender in side) != (receiver in side) for side in self.partitions)
        while chunks and not is_cut:
            due, data = chunks[0]
            if due > now + EARLY_S:
                self._at(due, self._write, flow)
                return
            if not data:
                self._end(flow)
                return
            try:
                written = flow.sink.send(data)
            except BlockingIOError:
                break
            except OSError:
                written = len(data)  # The receiver is gone; the reverse flow will close the connection.
            flow.held_bytes -= written
            chunks.popleft()
            if written < len(data):
                chunks.appendleft((due, data[written:]))
        if chunks:
            self._at(now + RETRY_S, self._write, flow)

    def _end(self, flow: _Flow) -> None:
        for each in (flow.source, flow.sink):
            with suppress(KeyError):  # not being read
                self._selector.unregister(each)
            self._sockets.remove(each)
            each.close()
