"""Check a node's addresses, and open its port so that it serves the address which the node publishes."""

import socket
from contextlib import suppress
from ipaddress import IPv4Address, IPv6Address, ip_address
from typing import Final

from bftkit.addresses import is_wildcard, split_address
from bftkit.chain.config.settings import ValidatorConfig
from bftkit.chain.formats.messages import MAX_SENTRIES
from bftkit.chain.network.address_book import MAX_ADDRESS_LENGTH
from bftkit.chain.network.listener import KNOCK_BACKLOG
from bftkit.chain.network.sockets import join_address, open_listener
from bftkit.errors import ConfigurationError

_NOT_BEHIND_SENTRIES: Final = ("listen", "advertise", "public", "sentry_for")


def check_addresses(config: ValidatorConfig) -> None:
    """Check the settings of a node's port and peers, as the default transport does at its start.

    Args:
        config: The settings.

    Raises:
        ConfigurationError: An address is invalid or does not lead to the listener, or a hidden node would listen.
    """
    for address in (*config.seeds, *config.sentries, *filter(None, [config.advertise])):
        host, port = split_address(address)
        if is_wildcard(host) or not port:
            raise ConfigurationError(f"no node can dial {address}: name a specific host and port")
    for address in (*config.seeds, config.advertise or config.listen or ""):
        if len(address) > MAX_ADDRESS_LENGTH:
            raise ConfigurationError(f"{address} has more than {MAX_ADDRESS_LENGTH} characters; use a shorter name")
    if len(config.sentries) > MAX_SENTRIES:
        raise ConfigurationError(f"a node can have at most {MAX_SENTRIES} sentries")
    if config.sentries and (names := [name for name in _NOT_BEHIND_SENTRIES if getattr(config, name)]):
        raise ConfigurationError(f"a node with sentries accepts no connections: remove {' and '.join(names)}")
    if not config.listen:
        if names := [name for name in ("advertise", "sentry_for") if getattr(config, name)]:
            raise ConfigurationError(f"a node with {names[0]} must also listen")
    elif config.advertise:
        _check_served(config.listen, config.advertise)
    elif is_wildcard(split_address(config.listen)[0]):
        raise ConfigurationError(f"{config.listen} stands for all interfaces: set advertise to what other nodes dial")


def _check_served(listen: str, advertise: str) -> None:
    """Refuse an advertised IP address that cannot lead to the listener. Another port means a proxy, which may."""
    (bound_host, bound_port), (host, port) = split_address(listen), split_address(advertise)
    bound, advertised = _ip_of(bound_host), _ip_of(host)
    if bound is None or advertised is None or port != bound_port or bound == advertised:
        return
    if bound.is_unspecified:
        is_served = bound.version == 6 or advertised.version == 4
    else:  # a router may own any other address, but cannot reach the loopback interface
        is_served = not bound.is_loopback
        is_served &= not _is_own(advertised)
    if not is_served:
        text = f"listen = {listen!r} does not accept connections to {advertise}, which the node advertises"
        raise ConfigurationError(f"{text}; listen there, or at '*:{port}'")


def _ip_of(host: str) -> IPv4Address | IPv6Address | None:
    with suppress(ValueError):
        ip = ip_address(host)
        return getattr(ip, "ipv4_mapped", None) or ip
    return None


def _is_own(ip: IPv4Address | IPv6Address) -> bool:
    """Return whether an interface of this machine has an address."""
    try:
        with socket.socket(socket.AF_INET6 if ip.version == 6 else socket.AF_INET, socket.SOCK_DGRAM) as probe:
            probe.bind((str(ip), 0))
    except OSError:
        return False
    return True


async def open_port(listen: str, advertise: str | None) -> tuple[socket.socket, str]:
    """Return a listener, and the address for the node's record. A name stays a name, which each peer resolves.

    Raises:
        ConfigurationError: The node cannot listen, or not where its peers would look for it.
    """
    host, port = split_address(listen)
    try:
        listener = await open_listener(host, port, KNOCK_BACKLOG)
    except (OSError, UnicodeError) as error:
        raise ConfigurationError(f"cannot listen on {listen}: {error}") from error
    ip, port = listener.getsockname()[:2]
    address = advertise or join_address(host, port)
    is_shared_name = _ip_of(host) is None and not f".{host}".lower().rstrip(".").endswith(".localhost")
    if is_shared_name and split_address(address)[1] == port and ip_address(ip).is_loopback:
        listener.close()  # Debian, for one, maps a machine's own name to 127.0.1.1
        raise ConfigurationError(
            f"on this machine, {host} means {ip}, which no other machine can reach: set listen = '*:{port}' and "
            f"advertise = '{address}', or listen at {join_address(ip, port)} if all nodes run here"
        )
    return listener, address


def local_address(listener: socket.socket) -> str:
    """Return the address at which this machine reaches a listener."""
    ip, port = listener.getsockname()[:2]
    return join_address("127.0.0.1" if is_wildcard(ip) else ip, port)
