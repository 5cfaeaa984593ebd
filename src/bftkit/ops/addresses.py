"""The addresses on which a node listens."""

import ipaddress
from contextlib import suppress
from typing import NamedTuple

from bftkit.addresses import is_wildcard, split_address
from bftkit.errors import ConfigurationError


class Address(NamedTuple):
    """A host and a port. An IPv6 host keeps its brackets."""

    host: str
    port: int

    @classmethod
    def parse(cls, text: str) -> Address:
        """Parse "host:port", or raise ConfigurationError."""
        _, port = split_address(text)
        return cls(text.rpartition(":")[0].lower(), port)

    def __str__(self) -> str:
        return f"{self.host}:{self.port}"

    @property
    def is_wildcard(self) -> bool:
        """Whether the host stands for all interfaces, so that no other machine can dial it."""
        return is_wildcard(self.host.strip("[]"))

    @property
    def is_loopback(self) -> bool:
        """Whether only this machine can reach the host."""
        with suppress(ValueError):
            return ipaddress.ip_address(self.host.strip("[]")).is_loopback
        return self.host.rstrip(".") == "localhost"

    def everywhere(self) -> Address:
        """Return the port on all interfaces at which this host may arrive. A name may have IPv4 and IPv6 addresses."""
        with suppress(ValueError):
            return self._replace(host="0.0.0.0" if ipaddress.ip_address(self.host.strip("[]")).version == 4 else "[::]")
        return self._replace(host="*")

    def local(self) -> Address:
        """Return the address at which this machine reaches a server that listens here."""
        return self._replace(host="[::1]" if ":" in self.host else "127.0.0.1") if self.is_wildcard else self


class Ports(NamedTuple):
    """The four consecutive ports of a new node."""

    peers: int
    api: int
    """For the callers of the application: HTTP for a class, and RPC for ABCI."""
    application: int
    """For an application in a process of its own."""
    monitor: int

    @classmethod
    def starting_at(cls, first: int) -> Ports:
        """Return the ports from `first` on, or raise ConfigurationError."""
        if not 0 < first <= (1 << 16) - len(cls._fields):
            raise ConfigurationError(f"a node needs four ports from {first} on, but ports range from 1 to 65535")
        return cls(*range(first, first + len(cls._fields)))
