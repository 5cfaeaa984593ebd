"""Diagnostic checks for this machine's clock, resource limits and network."""

import errno
import socket
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

from bftkit.admin.doctor.findings import CannotCheck, Observation
from bftkit.admin.doctor.site import LocalNode, Site
from bftkit.host.config.addresses import address_hints
from bftkit.host.config.hosts import address_key, is_loopback
from bftkit.host.config.loader import split_address
from bftkit.host.platform import clock_state, open_file_limits, try_lock
from bftkit.node.safety.data_dir import TARGET_OPEN_FILES

MIN_OPEN_FILES = 256
CONNECT_S = 3.0
_TIME_ERROR = 5
"""Return value of ntp_adjtime(3) for an unsynchronised clock."""


def clock_sync(site: Site) -> Iterator[Observation]:
    """Check that the kernel clock is synchronised."""
    state = clock_state()
    if state < 0:
        raise CannotCheck("this system does not report whether its clock is synchronised")
    if state == _TIME_ERROR:
        way_out = "Run a time service such as chrony: certificates and scheduled changes depend on the time."
        yield Observation("WARN", "the kernel reports an unsynchronised clock", way_out)
    else:
        yield Observation("PASS", "the kernel reports a synchronised clock")


def open_files(site: Site) -> Iterator[Observation]:
    """Check that the hard limit on open files is high enough for a node."""
    hard = open_file_limits()[1]
    if hard >= TARGET_OPEN_FILES:
        yield Observation("PASS", f"a node can open the recommended {TARGET_OPEN_FILES:,} files")
    else:
        evidence = f"the hard limit is {hard:,}, which leaves room for {hard // 4:,} clients"
        way_out = f"Raise it to {TARGET_OPEN_FILES}: `ulimit -Hn`, or LimitNOFILE in the systemd unit."
        yield Observation("FAIL" if hard < MIN_OPEN_FILES else "WARN", evidence, way_out)


def address(node: LocalNode) -> Iterator[Observation]:
    """Check that the node's advertised addresses resolve.

    If the node has remote peers, its peer address must not resolve only to loopback.
    """
    node.require_here()
    own = node.addresses
    is_spread = any(not is_loopback(split_address(peer)[0]) for peer in _peer_addresses(node).values())
    for each in filter(None, (own.address, own.client_address)):
        try:
            hosts = [str(found[4][0]) for found in socket.getaddrinfo(*split_address(each), type=socket.SOCK_STREAM)]
        except (OSError, UnicodeError) as error:
            yield Observation(
                "FAIL", f"{each} does not resolve: {error}", "Add the name to DNS, or correct [node] address."
            )
            return
        if (
            is_spread
            and each == own.address
            and address_key(each) == address_key(own.listen)
            and all(map(is_loopback, hosts))
        ):
            evidence = f"{each} is {hosts[0]} here, where other machines cannot reach the node"
            yield Observation("WARN", evidence, "Set address and listen in [node], or correct /etc/hosts.")
            return
    yield Observation("PASS", "its addresses resolve")


def listen(node: LocalNode) -> Iterator[Observation]:
    """Check that the node can bind its listen addresses, or is already listening on them."""
    node.require_here()
    for each in filter(None, (node.addresses.listen, node.addresses.client_listen, node.config.metrics.address)):
        try:
            _bind(each)
        except (OSError, UnicodeError) as error:
            if getattr(error, "errno", None) != errno.EADDRINUSE:
                way_out = 'Behind NAT or in a container, set listen = "0.0.0.0:PORT" in [node].'
                yield Observation("FAIL", f"it cannot listen at {each}: {error}", way_out)
            elif _is_locked(node.data):
                yield Observation("PASS", "it runs, and its ports are in use")
            else:
                yield Observation(
                    "FAIL", f"another program listens at {each}", "Stop that program, or use another port."
                )
        else:
            yield Observation("PASS", "its ports are free")


def _bind(place: str) -> None:
    """Test whether an address can be bound.

    The probe socket does not listen, so on Linux a node that is starting concurrently can still get the port.
    """
    host, port = split_address(place)
    family, kind, _, _, where = socket.getaddrinfo("0.0.0.0" if host == "*" else host, port, type=socket.SOCK_STREAM)[0]
    with socket.socket(family, kind) as probe:
        probe.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
        probe.bind(where)


def _is_locked(data: Path) -> bool:
    """Return whether a running node holds the lock on the log in `data`.

    Call this only if the node's port is in use, because probing the lock could delay a node that is starting.
    """
    try:
        with (data / "log" / "lock").open("rb") as file:
            try_lock(file.fileno(), shared=True)
    except BlockingIOError:
        return True
    except (FileNotFoundError, NotADirectoryError):
        pass
    return False


def peers(node: LocalNode) -> Iterator[Observation]:
    """Check that the other members accept TCP connections from this machine at their configured addresses."""
    node.require_here()
    if node.is_for_tests and not node.is_named:
        raise CannotCheck("all members are on this machine; see the members check")
    known = _peer_addresses(node)
    with ThreadPoolExecutor(16) as pool:
        problems = dict(zip(known, pool.map(_connect, known.values()), strict=True))
    way_out = "Start those members, open the firewall, or set their current addresses in [peers]."
    for name, problem in problems.items():
        if problem:
            yield Observation("WARN", f"{name} at {known[name]}: {problem}", way_out)
    if not any(problems.values()):
        yield Observation("PASS", f"all {len(known)} known addresses accept a connection")


def _peer_addresses(node: LocalNode) -> dict[str, str]:
    known = {name: hint for name, (hint, _) in address_hints(node.config.genesis).items() if hint} | node.config.peers
    return {name: place for name, place in known.items() if name != node.name}


def _connect(place: str) -> str:
    try:
        socket.create_connection(split_address(place), CONNECT_S).close()
    except (OSError, UnicodeError) as error:
        return getattr(error, "strerror", None) or str(error)
    return ""
