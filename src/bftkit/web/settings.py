"""Gateway settings."""

import msgspec

from bftkit.errors import ConfigurationError


class GatewaySettings(msgspec.Struct, frozen=True, kw_only=True):
    """A gateway's access rules and limits.

    One token may use at most half of `calls`, `streams` and `watches`.
    """

    require_token: bool = False
    """Whether loopback clients also need a token to read.

    Enable this behind a proxy.
    """
    open_relay: bool = False
    """Whether requests without a token may relay signed transactions."""
    hosts: tuple[str, ...] = ()
    """Allowed `Host` names, in addition to localhost and IP addresses."""
    origins: tuple[str, ...] = ()
    """Origins allowed to make cross-origin requests, such as "https://shop.example"."""
    max_body_bytes: int = 131_072
    """Maximum size of a request body, in bytes."""
    rate: float = 1_000.0
    """Maximum number of requests per second for each token.

    All requests without a token count as one token. Bursts may be twice as large.
    """
    calls: int = 512
    """Maximum number of concurrent requests, excluding streams."""
    streams: int = 12_000
    """Maximum number of open watch, event and block streams."""
    watches: int = 1_024
    """Maximum number of distinct queries being watched.

    As at the members, each full KiB of a query counts as one more. The members allow 8,192 for a client certificate, so
    the gateways that share a certificate must stay below that sum.
    """
    clients: int = 32
    """Maximum number of per-token clients.

    Each client has a session and a connection to every member.
    """
    timeout_s: float = 10.0
    """Timeout, in seconds, for receiving a request body, for the group's reply, and for sending a message."""

    def __post_init__(self) -> None:
        """Validate the settings.

        Raises:
            ConfigurationError: A limit is not positive, or an origin is malformed.
        """
        for name in ("max_body_bytes", "rate", "calls", "streams", "watches", "clients", "timeout_s"):
            if not getattr(self, name) > 0:
                raise ConfigurationError(f"{name} must be greater than 0, not {getattr(self, name)}")
        for origin in self.origins:
            if not origin.startswith(("http://", "https://")) or origin.count("/") != 2:
                raise ConfigurationError(f"invalid origin {origin!r}: expected a value such as https://shop.example")
