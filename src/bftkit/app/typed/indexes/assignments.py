"""Detect which loaded rows a command has changed in place since its last lookup.

Comparing all loaded rows at each lookup would make a loop of lookups quadratic. Indexed attributes are immutable
values, so it is enough to intercept assignments, as an ORM does. The stored index does not depend on this mechanism:
all loaded rows are encoded again when the command returns.
"""

from dataclasses import dataclass
from typing import Any
from weakref import WeakValueDictionary

_MARK = "__bftkit_reports__"


@dataclass
class _Subscription:
    value: object
    """The row, whose `id` must not be reused while the subscription exists."""
    key: bytes
    unsaved: dict[bytes, None]


_SUBSCRIPTIONS: WeakValueDictionary[int, _Subscription] = WeakValueDictionary()


def report_assignments(owner: Any) -> None:
    """Wrap the `__setattr__` of a class of rows, unless the class is frozen or the method is already wrapped."""
    if hasattr(vars(owner).get("__setattr__"), _MARK):
        return
    options = getattr(owner, "__struct_config__", None) or getattr(owner, "__dataclass_params__", None)
    if tuple in owner.__mro__ or getattr(options, "frozen", False):
        return
    original = owner.__setattr__

    def assign(self: object, name: str, value: object) -> None:
        if (subscription := _SUBSCRIPTIONS.get(id(self))) is not None:
            subscription.unsaved[subscription.key] = None
        original(self, name, value)

    setattr(assign, _MARK, True)
    owner.__setattr__ = assign


class LoadedRows:
    """Tracks the loaded rows of one table, for as long as this object exists."""

    def __init__(self, keys: list[bytes]) -> None:
        self.unsaved: dict[bytes, None] = dict.fromkeys(keys)
        """The keys of the rows that may differ from their encoded values."""
        self._subscriptions: dict[bytes, _Subscription] = {}

    def follow(self, key: bytes, value: object) -> None:
        """Add `key` to `unsaved` whenever an attribute of `value` is assigned."""
        report_assignments(type(value))
        self._subscriptions[key] = _SUBSCRIPTIONS[id(value)] = _Subscription(value, key, self.unsaved)
