"""The addresses on which a node listens."""

import ipaddress
import re
from contextlib import suppress
from typing import NamedTuple

from bftkit.errors import ConfigurationError

_ADDRESS = re.compile(r"([A-Za-z0-9_.-]{1,253}|\[[0-9A-Fa-f:.]{2,45}\]):([0-9]{1,5})")


class Address(NamedTuple):
    """A host and a port. An IPv6 host keeps its brackets."""

    host: str
    port: int

    @classmethod
    def parse(cls, text: str) -> "Address":
        """Parse "host:port", or raise ConfigurationError."""
        if (match := _ADDRESS.fullmatch(text)) is None or int(match[2]) >= 1 << 16:
            raise ConfigurationError(f"invalid address {text!r:.80}: expected HOST:PORT, such as 192.0.2.1:26656")
        return cls(match[1].lower(), int(match[2]))

    def __str__(self) -> str:
        return f"{self.host}:{self.port}"

    @property
    def is_wildcard(self) -> bool:
        """Whether the host stands for all interfaces, so that no other machine can dial it."""
        with suppress(ValueError):
            return ipaddress.ip_address(self.host.strip("[]")).is_unspecified
        return False

    @property
    def is_loopback(self) -> bool:
        """Whether only this machine can reach the host."""
        with suppress(ValueError):
            return ipaddress.ip_address(self.host.strip("[]")).is_loopback
        return self.host.rstrip(".") == "localhost"

    def local(self) -> "Address":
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
    def starting_at(cls, first: int) -> "Ports":
        """Return the ports from `first` on, or raise ConfigurationError."""
        if not 0 < first <= (1 << 16) - len(cls._fields):
            raise ConfigurationError(f"a node needs four ports from {first} on, but ports range from 1 to 65535")
        return cls(*range(first, first + len(cls._fields)))
