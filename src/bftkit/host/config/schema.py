"""How a configuration key is described: its meaning, range, and when a change of it takes effect.

The keys themselves are in `genesis_schema` and `node_schema`. Generated files print the text of each key as a comment.
"""

import re
from collections.abc import Callable, Iterator
from typing import Any, Final, Literal

import msgspec

from bftkit.host.config.hosts import for_resolver, host_key

CONFIGURATION_FORMAT: Final = 1
"""Version of the keys in `genesis.toml`, `bftkit.toml` and `client.toml`."""

Applies = Literal["reload", "restart", "cluster change", "at its height"]
RELOAD: Final = "reload"
"""A change takes effect when the process of the node gets SIGHUP, or starts again."""
RESTART: Final = "restart"
"""A change takes effect when the node starts again."""
CLUSTER_CHANGE: Final = "cluster change"
"""All members share the value; they refuse to connect to a node with another one, and name the key. In a running
cluster `bftkit engine swap` changes the engine and its options, `bftkit cluster add`, `remove`, `replace` and `weigh`
the members, `bftkit keys rotate` their keys and `bftkit cluster operators` the operators. The other keys cannot be
changed."""
AT_HEIGHT: Final = "at its height"
"""The value is read shortly before the height or time that it belongs to, and may be edited until then."""


Rule = Callable[[Any], str | None]
"""Returns what is wrong with a value of the right type, or None."""


def key(text: str, applies: Applies, rule: Rule | None = None, **bounds: Any) -> msgspec.Meta:
    """Describe a key: its text, when a change applies, a check, and bounds (`ge`, `le`), which comments print too."""
    return msgspec.Meta(description=text, extra={"applies": applies, "rule": rule}, **bounds)


def meta_of(annotation: Any) -> msgspec.Meta | None:
    """Return what `key` has put into the type of a field, or None."""
    return next((item for item in getattr(annotation, "__metadata__", ()) if isinstance(item, msgspec.Meta)), None)


def rule_of(annotation: Any) -> Rule | None:
    """Return the check of a field, or None."""
    meta = meta_of(annotation)
    return (meta.extra or {}).get("rule") if meta else None


def keys_for_restart(old: msgspec.Struct, new: msgspec.Struct) -> Iterator[str]:
    """Yield the keys that differ between two versions of a file, and whose change takes effect only at a start."""
    for field in msgspec.structs.fields(old):
        before, now, meta = getattr(old, field.name), getattr(new, field.name, None), meta_of(field.type)
        if isinstance(before, msgspec.Struct) and isinstance(now, msgspec.Struct):
            yield from (f"{field.name}.{name}" for name in keys_for_restart(before, now))
        elif before != now and meta and (meta.extra or {})["applies"] == RESTART:
            yield field.name


# -- checks of values that their type does not show ----------------------------------------------------

LONGEST_ADDRESS: Final = 260
"""Characters of the longest host name with a port."""
_ADDRESS = re.compile(r"(\[[0-9A-Fa-f:.]+\]|[^\s:\[\]/]+):([0-9]{1,5})")


def split_address(address: str) -> tuple[str, int]:
    """Split "host:port", with an IPv6 host in brackets; ValueError if it is neither."""
    found = _ADDRESS.fullmatch(address)
    if found is None or not 1 <= int(found[2]) <= 65535 or len(address) > LONGEST_ADDRESS or not address.isprintable():
        raise ValueError('an address is "host:port" with a port from 1 to 65535, an IPv6 host in brackets')
    return for_resolver(found[1]), int(found[2])


def address_rule(value: str) -> str | None:
    """Return why a text is not "host:port", or None."""
    try:
        split_address(value)
    except ValueError as error:
        return str(error)
    return None


def optional_address_rule(value: str) -> str | None:
    """Return the same as `address_rule`, but accept an empty text."""
    return address_rule(value) if value else None


def is_wildcard(address: str) -> bool:
    """Return whether the host of "host:port" stands for all interfaces of a machine."""
    return host_key(address.rpartition(":")[0]) in ("*", "0.0.0.0", "::")


def reachable_address_rule(value: str) -> str | None:
    """Return the same as `optional_address_rule`, and refuse an address that no other machine can dial."""
    if is_wildcard(value):
        return f"{value} stands for all interfaces, so no other machine can dial it: it is a value for `listen`"
    return optional_address_rule(value)
