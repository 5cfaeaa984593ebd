"""Measure how long the events of a chain take to reach many WebSocket readers of one full node.

    python -m benchmarks.event_readers [--readers 5000] [--rate 10] [--seconds 30]

Four validators and the full node are processes. A client calls a validator at a fixed rate, and each call emits one
event. The delay runs from the call's result to the event's arrival, so it can be negative. The run fails unless each
reader gets each event once and in order. No reader connects twice. Prints JSON.
"""

import argparse
import asyncio  # noqa: TID251 - a protocol needs no task for each socket
import base64
import json
import os
import sys
import time
from array import array
from collections.abc import Callable
from functools import partial
from statistics import quantiles
from typing import Any

import anyio
import msgspec
import psutil

from benchmarks.networks import client_of, network
from bftkit.addresses import split_address
from bftkit.apps.replicated import EventBlock
from bftkit.apps.replicated.execution.events import with_shapes
from bftkit.apps.replicated.model.events import events_of
from bftkit.bench.environment import total_cpu_seconds
from bftkit.bench.real.local_chain import LocalChain
from bftkit.cli.applications.clients import api_of, operator_token
from bftkit.ops import Home
from bftkit.platform import raise_open_file_limit
from tests.apps.replicated.processes.journal import Journal, Written

JOURNAL = f"{Journal.__module__}:{Journal.__name__}"
FULL_NODE = 4
PATIENCE_S = 120
BINARY, PING, PONG = 0x82, 0x89, 0x8A
"""The first bytes of WebSocket frames (RFC 6455 §5.2)."""


class Reader(asyncio.Protocol):
    """One WebSocket. It only cuts the stream into frames, because a full client would take as much CPU as the node."""

    def __init__(self, token: str | None, shared: dict[bytes, bytes]) -> None:
        self._token, self._shared, self._buffer, self._has_handshake = token, shared, b"", False
        self.messages: list[bytes] = []
        self.times = array("d")
        self.failure: object = None

    def connection_made(self, transport: Any) -> None:
        self.transport = transport
        transport.write(
            "GET /events HTTP/1.1\r\nHost: node\r\nConnection: Upgrade\r\nUpgrade: websocket\r\n"
            f"Sec-WebSocket-Version: 13\r\nSec-WebSocket-Key: {base64.b64encode(os.urandom(16)).decode()}\r\n"
            f"Sec-WebSocket-Protocol: msgpack\r\nAuthorization: Bearer {self._token}\r\n\r\n".encode()
        )

    def data_received(self, data: bytes) -> None:
        now, data = time.monotonic(), self._buffer + data
        if not self._has_handshake and b"\r\n\r\n" in data:
            self._has_handshake, data = True, data.partition(b"\r\n\r\n")[2]
        while self._has_handshake and len(data) >= 2:
            start = 2 + {126: 2, 127: 8}.get(data[1], 0)
            end = start + (data[1] if start == 2 else int.from_bytes(data[2:start]))
            if len(data) < end:
                break
            kind, payload, data = data[0], data[start:end], data[end:]
            if kind == BINARY:
                self.messages.append(self._shared.setdefault(payload, payload))
                self.times.append(now)
            elif kind == PING:
                self.transport.write(bytes([PONG, 0x80 | len(payload), 0, 0, 0, 0]) + payload)
            else:
                self.failure = self.failure or payload
        self._buffer = data

    def connection_lost(self, error: Exception | None) -> None:
        self.failure = self.failure or error or "the node has closed the connection"


def places_in(message: bytes) -> list[int]:
    events = with_shapes(msgspec.msgpack.decode(message, type=EventBlock).events)
    return [each.place for each in events_of(Written, events)]


def make_room(readers: int, homes: list[Home]) -> None:
    """Let the full node accept so many further WebSockets."""
    home = homes[FULL_NODE]
    application = home.application()
    limits = {"max_connections": 512 + readers, "max_requests": 128 + readers}
    home.edit(application=application | {"http": application["http"] | limits})


async def until(chain: LocalChain, condition: Callable[[], object]) -> None:
    """Let the readers run until a condition holds, or raise TimeoutError."""
    with anyio.fail_after(PATIENCE_S):
        while not condition():
            chain.check()
            await anyio.sleep(0.02)


async def emit(home: Home, rate: float, count: int) -> dict[int, float]:
    """Start calls at a fixed rate, and return the time of each result by its place in the journal."""
    returned, began = dict[int, float](), anyio.current_time()

    async def call() -> None:
        place, _ = await client.within(60).call(Journal.swap, 0, "some text")
        returned[place] = time.monotonic()

    async with client_of(home) as client, anyio.create_task_group() as tasks:
        for number in range(count):
            await anyio.sleep_until(began + number / rate)
            tasks.start_soon(call)
    return returned


async def measure(chain: LocalChain, readers: list[Reader], wanted: int, rate: float, count: int) -> dict[str, float]:
    """Connect the wanted number of readers and add them to the list, so that the caller can close them. Then emit."""
    home = chain.homes[FULL_NODE]
    node = psutil.Process(chain.pid(home))
    idle_bytes = node.memory_info().rss
    host, port = split_address(api_of(home).listen)
    token = operator_token(home)
    shared = dict[bytes, bytes]()
    while len(readers) < wanted:
        _, reader = await asyncio.get_running_loop().create_connection(lambda: Reader(token, shared), host, port)
        readers.append(reader)
        if len(readers) % 100 == 0 or len(readers) == wanted:
            await until(chain, lambda: all(each.messages or each.failure for each in readers[-100:]))
    began = time.monotonic()
    cpu_before_s = total_cpu_seconds([node.pid])
    returned = await emit(chain.homes[0], rate, count)
    await until(chain, lambda: count - 1 in places_in(next(reversed(shared))) or readers[0].failure)
    last = next(reversed(shared))
    await until(chain, lambda: all(each.messages[-1] is last or each.failure for each in readers))
    cpu_s = total_cpu_seconds([node.pid]) - cpu_before_s
    seconds = time.monotonic() - began
    places, delays = {message: places_in(message) for message in shared}, []
    for reader in readers:
        assert reader.failure is None, f"a reader has failed: {reader.failure!r}"
        got = [(place, at) for each, at in zip(reader.messages, reader.times, strict=True) for place in places[each]]
        assert [place for place, _ in got] == list(range(count)), "a reader has not got each event once"
        delays += [1_000 * (at - returned[place]) for place, at in got]
    cuts = quantiles(delays, n=100, method="inclusive")
    return {
        "readers": len(readers),
        "events": count,
        "blocks": sum(map(bool, places.values())),
        "delivered": len(delays),
        "median_ms": round(cuts[49]),
        "p99_ms": round(cuts[98]),
        "max_ms": round(max(delays)),
        "node_mib_without_readers": idle_bytes >> 20,
        "node_mib": node.memory_info().rss >> 20,
        "node_cores": round(cpu_s / seconds, 2),
        "node_cpu_us_per_message": round(1e6 * cpu_s / sum(len(each.messages) - 1 for each in readers)),
    }


def run(readers: int, rate: float, seconds: float) -> dict[str, float]:
    """Start the nodes, and return the figures of one run."""

    async def measure_and_close(chain: LocalChain) -> dict[str, float]:
        opened: list[Reader] = []
        try:
            return await measure(chain, opened, readers, rate, round(rate * seconds))
        finally:
            for reader in opened:
                reader.transport.abort()
            await anyio.lowlevel.checkpoint()

    raise_open_file_limit(readers + 1_024)
    with network(JOURNAL, full_nodes=1, prepare=partial(make_room, readers)) as chain:
        return anyio.run(measure_and_close, chain)


if __name__ == "__main__":
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawTextHelpFormatter)
    parser.add_argument("--readers", type=int, default=5_000)
    parser.add_argument("--rate", type=float, default=10, help="events per second")
    parser.add_argument("--seconds", type=float, default=30)
    load = round(os.getloadavg()[0], 1)
    sys.stdout.write(json.dumps({"load_before": load, **run(**vars(parser.parse_args()))}) + "\n")
