"""Normalize hosts for comparison, ignoring case, a trailing dot, and IP address notation."""

from contextlib import suppress
from functools import lru_cache
from ipaddress import IPv4Address, IPv6Address, ip_address

_LONGEST_NAME = 254


@lru_cache(maxsize=64)
def ip_of(host: str) -> IPv4Address | IPv6Address | None:
    """Parse a host as an IP address, or return None if it is a host name.

    Enclosing brackets are optional.
    """
    try:
        address = ip_address(host.strip("[]"))
    except ValueError:
        return None
    return getattr(address, "ipv4_mapped", None) or address


def host_key(host: str) -> str:
    """Return a host's canonical form, for comparison."""
    if (address := ip_of(host)) is not None:
        return str(address)
    if not host.isascii() and len(host) <= _LONGEST_NAME:
        with suppress(UnicodeError):  # no resolver knows such a name
            host = host.encode("idna").decode()
    return host.lower().removesuffix(".")


def for_resolver(host: str) -> str:
    """Prepare a host for the system resolver.

    "localhost." does not resolve, so its dot is removed. Other trailing dots are kept, as they disable search domains.
    """
    return "localhost" if host_key(host) == "localhost" else host.strip("[]")
