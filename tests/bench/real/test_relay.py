"""The relay between plain sockets. Times are checked from below only: a busy machine makes them longer."""

import random
import select
import socket
import time
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, closing

import pytest

from bftkit.bench.experiment.network import Topology, even_network
from bftkit.bench.real.relay import WINDOW_BYTES, Relay

pytestmark = pytest.mark.network


@pytest.fixture
def connect():
    """Returns a relay and both ends of a connection from a caller to member 1."""
    with ExitStack() as stack:

        def connect(network, caller=0):
            server = stack.enter_context(socket.create_server(("127.0.0.1", 0)))
            relay = stack.enter_context(closing(Relay(network)))
            port = relay.listen(caller, 1, server.getsockname()[1])
            stack.enter_context(relay.running())
            near = stack.enter_context(socket.create_connection(("127.0.0.1", port), timeout=60))
            return relay, near, stack.enter_context(server.accept()[0])

        yield connect


def transfer_s(sender, receiver, size=1):
    data, began = random.Random(size).randbytes(size), time.monotonic()
    with ThreadPoolExecutor(1) as thread, receiver.makefile("rb") as stream:
        thread.submit(sender.sendall, data)
        assert stream.read(size) == data
    return time.monotonic() - began


def test_each_direction_has_its_delay_and_a_slow_member_adds_to_it(connect):
    relay, near, far = connect(Topology(regions=("a", "b"), delay_ms=((0, 30), (90, 0))))
    assert transfer_s(near, far) >= 0.029
    assert transfer_s(far, near) >= 0.089
    relay.slow_ms = {0: 100}
    assert transfer_s(near, far) >= 0.129


def test_bandwidth_limits_a_long_transfer(connect):
    _, near, far = connect(even_network(link_mbit=8))
    assert transfer_s(near, far, 300_000) >= 0.299


def test_more_than_a_window_arrives_in_order(connect):
    _, near, far = connect(even_network(link_ms=50))
    assert transfer_s(near, far, 2 * WINDOW_BYTES) >= 0.099


def test_a_partition_holds_the_last_bytes_and_the_end_until_it_heals(connect):
    relay, near, far = connect(even_network())
    relay.partitions = (frozenset({1}),)
    near.sendall(b"last")
    near.close()
    assert not select.select([far], [], [], 0.2)[0]
    relay.partitions = ()
    assert (far.recv(9), far.recv(9)) == (b"last", b"")


@pytest.mark.parametrize("caller", [None, 0])
def test_a_partition_spares_clients_and_members_on_one_side(connect, caller):
    relay, near, far = connect(even_network(), caller)
    relay.partitions = (frozenset({0, 1}),)
    near.sendall(b"x")
    assert far.recv(9) == b"x"


def test_a_receiver_that_does_not_read_stops_the_sender(connect):
    _, near, _ = connect(even_network())
    near.settimeout(0.5)
    with pytest.raises(TimeoutError):
        near.sendall(bytes(12 * WINDOW_BYTES))
