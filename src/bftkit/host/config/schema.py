"""Metadata for configuration keys: description, valid range, and when a change takes effect.

The keys are defined in `genesis_schema` and `node_schema`. Generated files include each description as a comment.
"""

import re
from collections.abc import Callable, Iterator
from typing import Any, Final, Literal

import msgspec

from bftkit.host.config.hosts import for_resolver, host_key

CONFIGURATION_FORMAT: Final = 1
"""Format version of `genesis.toml`, `bftkit.toml` and `client.toml`."""

Applies = Literal["reload", "restart", "cluster change", "at its height"]
RELOAD: Final = "reload"
"""Marks a setting that is reloaded on SIGHUP."""
RESTART: Final = "restart"
"""Marks a setting that requires a restart to take effect."""
CLUSTER_CHANGE: Final = "cluster change"
"""Marks a setting that must be identical on all members, which verify it during the handshake.

In a running cluster, only a reconfiguration can change such a value: see `bftkit engine swap`, `bftkit cluster` and
`bftkit keys rotate`. Some keys can never be changed.
"""
HOT_SWAP: Final = "by a hot swap"
"""Marks a setting whose edit requests a hot swap."""
AT_HEIGHT: Final = "at its height"
"""Marks a setting that the node reads shortly before its scheduled height or time."""


Rule = Callable[[Any], str | None]
"""A validator that receives a value of the correct type and returns an error message or None."""


def key(text: str, applies: Applies, rule: Rule | None = None, **bounds: Any) -> msgspec.Meta:
    """Build the metadata for a configuration key.

    Args:
        text: The key's description.
        applies: When a change takes effect.
        rule: An optional validator.
        **bounds: Numeric bounds, such as `ge` and `le`.
    """
    return msgspec.Meta(description=text, extra={"applies": applies, "rule": rule}, **bounds)


def meta_of(annotation: Any) -> msgspec.Meta | None:
    """Return the metadata that `key` attached to a field's annotation, or None."""
    return next((item for item in getattr(annotation, "__metadata__", ()) if isinstance(item, msgspec.Meta)), None)


def rule_of(annotation: Any) -> Rule | None:
    """Return a field's validator, or None."""
    meta = meta_of(annotation)
    return (meta.extra or {}).get("rule") if meta else None


def keys_for_restart(old: msgspec.Struct, new: msgspec.Struct) -> Iterator[str]:
    """Yield the keys that changed between two versions of a file and require a restart."""
    for field in msgspec.structs.fields(old):
        before, now, meta = getattr(old, field.name), getattr(new, field.name, None), meta_of(field.type)
        if isinstance(before, msgspec.Struct) and isinstance(now, msgspec.Struct):
            yield from (f"{field.name}.{name}" for name in keys_for_restart(before, now))
        elif before != now and meta and (meta.extra or {})["applies"] == RESTART:
            yield field.name


# -- Validators ----------------------------------------------------

MAX_ADDRESS_LENGTH: Final = 260
"""Maximum length of "host:port", in characters."""
_ADDRESS = re.compile(r"(\[[0-9A-Fa-f:.]+\]|[^\s:\[\]/]+):([0-9]{1,5})")


def split_address(address: str) -> tuple[str, int]:
    """Split a "host:port" address into its host and port.

    An IPv6 host must be enclosed in brackets.

    Raises:
        ValueError: The address is malformed.
    """
    found = _ADDRESS.fullmatch(address)
    if (
        found is None
        or not 1 <= int(found[2]) <= 65535
        or len(address) > MAX_ADDRESS_LENGTH
        or not address.isprintable()
    ):
        raise ValueError('an address must be "host:port" with a port from 1 to 65535; put IPv6 hosts in brackets')
    return for_resolver(found[1]), int(found[2])


def address_rule(value: str) -> str | None:
    """Return an error message if a "host:port" address is malformed, otherwise None."""
    try:
        split_address(value)
    except ValueError as error:
        return str(error)
    return None


def optional_address_rule(value: str) -> str | None:
    """Like `address_rule`, but accept an empty string."""
    return address_rule(value) if value else None


def is_wildcard(address: str) -> bool:
    """Return whether the host of "host:port" is a wildcard address, such as 0.0.0.0."""
    return host_key(address.rpartition(":")[0]) in ("*", "0.0.0.0", "::")


def reachable_address_rule(value: str) -> str | None:
    """Like `optional_address_rule`, but reject wildcard hosts, which other machines cannot dial."""
    if is_wildcard(value):
        return f"{value} stands for all interfaces, so no other machine can dial it: use it only for `listen`"
    return optional_address_rule(value)
