"""Names stay names, and a node serves the address that it publishes."""

import contextvars
import socket
import threading
from contextlib import AsyncExitStack, ExitStack
from itertools import pairwise

import anyio
import pytest

from bftkit.chain import Genesis, MemoryStorage, Validator, ValidatorConfig
from bftkit.chain.network import dials, sockets
from bftkit.chain.network.address_book import MAX_ADDRESS_LENGTH
from bftkit.chain.network.handshake import KNOCK_BYTES, ward_label
from bftkit.chain.protocol.key.inquiry import SILENCE_MS
from bftkit.errors import ConfigurationError
from tests.chain.inside import teach
from tests.chain.network.peers import KEYS, PUBLIC, Node, at, identity, is_mesh, until
from tests.chain.network.test_tls import hurry
from tests.chain.test_validator import Notary
from tests.ports import choose_ports

pytestmark = [pytest.mark.anyio, pytest.mark.network]
needs_ipv6 = pytest.mark.skipif(not socket.has_dualstack_ipv6(), reason="this machine has no IPv6")
machine = contextvars.ContextVar("machine", default="")


@pytest.fixture
def names(monkeypatch):
    """Return the IP addresses of each name. As on Debian, a machine takes its own name for 127.0.1.1."""
    table, look_up = {"localhost": ["127.0.0.1"]}, socket.getaddrinfo

    def resolver(host, *arguments, **more):
        if host not in table:
            raise socket.gaierror("unknown name")
        ips = ["127.0.1.1"] if host == machine.get() else table[host]
        return [each for ip in (ips() if callable(ips) else ips) for each in look_up(ip, *arguments, **more)]

    monkeypatch.setattr(socket, "getaddrinfo", resolver)
    hurry(monkeypatch)
    return table


class Ticking(Notary):
    def propose(self, context):
        return b"%d" % context.height


def free_port():
    with socket.create_server(("127.0.0.1", 0)) as probe:
        return probe.getsockname()[1]


async def test_peers_resolve_a_name_that_its_own_machine_maps_to_loopback(names):
    nodes = []
    async with AsyncExitStack() as stack:
        for index in range(4):
            machine.set(name := f"node{index}.example")
            names[name], port = ["127.0.0.1"], free_port()
            node = Node(index, *nodes[:1], listen=f"127.0.0.1:{port}", advertise=f"{name}:{port}")
            nodes.append(await stack.enter_async_context(node))
        await until(lambda: is_mesh(nodes))
        assert nodes[1].addresses()[PUBLIC[2]] == nodes[2].address


@pytest.mark.slow
async def test_validators_that_advertise_such_names_and_share_one_seed_make_blocks(names):
    genesis = Genesis("names", dict.fromkeys(PUBLIC[:4], 1))
    ports, validators = choose_ports(4), []
    async with AsyncExitStack() as stack:
        for index, port in enumerate(ports):
            machine.set(name := f"node{index}.example")
            names[name] = ["127.0.0.1"]
            addresses = {"listen": f"127.0.0.1:{port}", "advertise": f"{name}:{port}"}
            config = ValidatorConfig(
                genesis, MemoryStorage(), seeds=[f"node0.example:{ports[0]}"], workers=0, **addresses
            )
            validators.append(await stack.enter_async_context(Validator(config, KEYS[index], Ticking())))
        await until(lambda: all(each.status().height >= 3 for each in validators))


async def test_a_name_that_moves_is_found_again_and_each_of_its_addresses_is_tried(names):
    port = free_port()
    names["moves.example"] = ["127.0.0.2"]
    async with Node(0, listen=f"127.0.0.1:{port}", advertise=f"moves.example:{port}"), Node(1, listen=None) as node:
        teach(node, identity(0, address=f"moves.example:{port}").record)
        await until(node.troubles)
        names["moves.example"] = ["127.0.0.2", "127.0.0.3", "127.0.0.1"]
        await until(lambda: node.peers() and not node.troubles())


async def test_one_dial_passes_a_silent_address_and_a_family_that_the_machine_lacks(names, monkeypatch):
    async def attempt(ip, port, first_bytes):
        tried.append(ip)
        if ip == "::1":
            raise OSError("address family not supported")
        await anyio.sleep_forever()

    tried, names["many.example"] = [], ["::1", "127.0.0.2", "127.0.0.3"]
    monkeypatch.setattr(sockets, "_connect_to", attempt)
    monkeypatch.setattr(sockets, "CONNECT_TIMEOUT_S", 0.001)
    monkeypatch.setattr(sockets, "RETRY_TIMEOUTS_S", ())
    with pytest.raises(TimeoutError):
        await sockets.connect("many.example:1")
    assert sorted(tried) == sorted(names["many.example"])


@pytest.mark.parametrize("round_trip_s", [0.001, 0.3, 0.9])
def test_a_peer_dials_a_host_that_has_dropped_its_packets_while_a_sole_quorum_listens(round_trip_s):
    attempts, now = [], 0
    for limit_s in (sockets.CONNECT_TIMEOUT_S, *sockets.RETRY_TIMEOUTS_S):
        attempts += [now] * (limit_s > round_trip_s)
        now += limit_s
    longest_gap_s = max(later - earlier for earlier, later in pairwise([*attempts, now + dials.MAX_BACKOFF_S]))
    assert longest_gap_s + round_trip_s < SILENCE_MS / 1_000


@pytest.mark.parametrize("address", ["unknown.test:1", "999.1.1.1:1", "[::1%a..b]:1", "a..b:1", "[1.2]:1", "nonsense"])
async def test_no_address_in_a_record_can_stop_a_node(address, names):
    async with Node(0) as node:
        teach(node, identity(1, address=address).record)
        await until(lambda: node.reports)
        assert list(node.reports) == ["peer-unreachable"]


async def test_silent_name_servers_take_one_thread_for_each_target_and_delay_nothing_else(names):
    def silent():
        asked.append(1)
        released.wait()
        return []

    released, asked = threading.Event(), []
    names.update({f"v{n}.test": silent for n in range(45)})
    with ExitStack() as stack:
        stack.callback(released.set)
        seeds = [at(f"v{n}.test:1") for n in range(44)]
        async with Node(0, listen="localhost:0", validators=2) as a, Node(1, *seeds, a) as b:
            for serial in range(1, 20):
                teach(b, identity(2, serial, "v44.test:1").record)
                await anyio.sleep(0.005)
            await until(lambda: is_mesh([a, b]) and len(asked) == 45)
            assert anyio.to_thread.current_default_thread_limiter().borrowed_tokens == 0
            assert b.addresses()[PUBLIC[0]] == a.address and a.address.startswith("localhost:")


async def test_the_longest_name_fits_into_every_step_of_the_handshake(names):
    port = free_port()
    name = ".".join(["a" * 50] * 4)[: MAX_ADDRESS_LENGTH - len(f":{port}")]
    names[name] = ["127.0.0.1"]
    longest = identity(1, (1 << 53) - 1, f"{name}:{port}")
    assert {len(longest.knock(PUBLIC[0], each)) for each in (f"{name}:{port}", ward_label(PUBLIC[0]))} == {KNOCK_BYTES}
    async with Node(0, listen=f"127.0.0.1:{port}", advertise=f"{name}:{port}") as a, Node(1, a) as b:
        await until(lambda: is_mesh([a, b]))
    with pytest.raises(ConfigurationError, match="shorter name"):
        Node(0, advertise=f"a{name}:{port}")


async def test_a_node_does_not_listen_where_only_its_own_machine_finds_its_name(names):
    machine.set("node.example")
    names["node.example"] = ["192.0.2.1"]
    with pytest.raises(ConfigurationError, match=r"node.example means 127.0.1.1.*advertise = 'node.example:"):
        async with Node(0, listen="node.example:0"):
            pass


@pytest.mark.parametrize(
    ("listen", "advertise"),
    [
        ("0.0.0.0:7", "[2001:db8::1]:7"),
        ("127.0.0.2:7", "127.0.0.1:7"),
        ("[::1]:7", "127.0.0.1:7"),
        ("127.0.0.1:7", "192.0.2.1:7"),
    ],
)
def test_an_advertised_address_that_misses_the_listener_is_refused(listen, advertise):
    with pytest.raises(ConfigurationError, match="does not accept connections to"):
        Node(0, listen=listen, advertise=advertise)
    assert Node(0, listen=listen, advertise=advertise.replace(":7", ":8")).address  # a proxy
    assert Node(0, listen="*:7", advertise=advertise).address


@needs_ipv6
@pytest.mark.parametrize("host", ["::", "*", "0::0"])
async def test_the_wildcard_of_ipv6_serves_ipv4(host, monkeypatch):
    def create_server(address, **more):
        asked.append((address[0], more["dualstack_ipv6"]))
        return real(("127.0.0.1", 0))

    asked, real = [], socket.create_server
    monkeypatch.setattr(socket, "create_server", create_server)  # no test opens a port to other machines
    (await sockets.open_listener(host, 0)).close()
    assert asked == [("::", True)]


async def test_an_edit_of_the_seeds_needs_no_restart(names):
    async with Node(5, public=True) as old, Node(6, public=True) as new, Node(7, old, listen=None) as node:
        await until(lambda: node.peers() == [PUBLIC[5]])
        node.edit(seeds=[new.address])
        await until(lambda: node.peers() == [PUBLIC[6]])
