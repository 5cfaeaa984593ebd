"""What the operator of a gateway chooses."""

import msgspec

from bftkit.errors import ConfigurationError


class GatewaySettings(msgspec.Struct, frozen=True, kw_only=True):
    """Who may reach a gateway, and its limits. One token gets at most half of `calls`, `streams` and `watches`."""

    require_token: bool = False
    """Whether a program on this machine needs a token for reading too. Set it behind a proxy."""
    hosts: tuple[str, ...] = ()
    """Names under which the gateway is reached, besides localhost and IP addresses."""
    origins: tuple[str, ...] = ()
    """Other sites whose pages may call it, such as "https://shop.example"."""
    max_body_bytes: int = 131_072
    """Longest body of a request."""
    rate: float = 1_000.0
    """Requests per second of one token, or of one address without a token; twice as many may come at once."""
    calls: int = 512
    """Requests that are handled at a time, apart from streams."""
    streams: int = 12_000
    """Readers of watches, events and blocks at a time."""
    watches: int = 1_024
    """Different queries that are watched at a time."""
    clients: int = 32
    """Tokens that have a client at a time. Each client has a session, and a connection to every member."""
    timeout_s: float = 10.0
    """Seconds for the body of a request, for the answer of the group, and for a reader to take a message."""

    def __post_init__(self) -> None:
        """Raise ConfigurationError for a limit that is not positive, or an origin without a scheme."""
        for name in ("max_body_bytes", "rate", "calls", "streams", "watches", "clients", "timeout_s"):
            if not getattr(self, name) > 0:
                raise ConfigurationError(f"{name} must be greater than 0, not {getattr(self, name)}")
        for origin in self.origins:
            if not origin.startswith(("http://", "https://")) or origin.count("/") != 2:
                raise ConfigurationError(f"{origin!r} is no origin: write it like https://shop.example")
