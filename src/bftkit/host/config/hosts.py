"""Compare hosts as DNS does: without regard to case, a last dot, or the spelling of an IP address."""

from contextlib import suppress
from functools import lru_cache
from ipaddress import IPv4Address, IPv6Address, ip_address

_LONGEST_NAME = 254


@lru_cache(maxsize=64)
def ip_of(host: str) -> IPv4Address | IPv6Address | None:
    """Return the IP address that a host spells, with or without brackets; None for a name."""
    try:
        address = ip_address(host.strip("[]"))
    except ValueError:
        return None
    return getattr(address, "ipv4_mapped", None) or address


def host_key(host: str) -> str:
    """Return a text that is equal for all spellings of a host."""
    if (address := ip_of(host)) is not None:
        return str(address)
    if not host.isascii() and len(host) <= _LONGEST_NAME:
        with suppress(UnicodeError):  # no resolver knows such a name
            host = host.encode("idna").decode()
    return host.lower().removesuffix(".")


def address_key(address: str) -> str:
    """Return a text that is equal for all spellings of "host:port", or of a host without a port."""
    host, _, port = address.rpartition(":")
    return f"{host_key(host)} {port.lstrip('0')}" if port.isdecimal() else host_key(address)


def is_loopback(host: str) -> bool:
    """Return whether a name or an IP address stands for the machine that uses it."""
    return host_key(host) == "localhost" if (address := ip_of(host)) is None else address.is_loopback


def for_resolver(host: str) -> str:
    """Return a host as the system can resolve it, which "localhost." is not. Other dots turn off search domains."""
    return "localhost" if host_key(host) == "localhost" else host.strip("[]")
