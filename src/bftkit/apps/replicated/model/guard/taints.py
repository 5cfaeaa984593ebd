"""What the order of a set has done to a value, and how Python's operations pass that on.

An operation that is not listed here and gets items in the order of a set is taken to depend on that order.
"""

from datetime import date, timedelta
from enum import IntEnum
from itertools import zip_longest
from numbers import Number
from types import MappingProxyType, NoneType
from typing import Any, Final


class Order(IntEnum):
    """The order of one container, from harmless to harmful."""

    FIXED = 0
    FIXED_KEYS = 1
    """That of a dictionary, alike on all nodes."""
    SET = 2
    KEYS = 3
    """A dictionary has the same entries on all nodes, in the order of a set."""
    ITEMS = 4
    """A sequence has the same items on all nodes, in the order of a set."""
    VARIES = 5
    """The content itself differs, so sorting does not help."""


type Taint = tuple[Order, ...]
"""The order of a value, then that of the values in it, and so on. It is empty for a plain value."""

VARIES: Final[Taint] = (Order.VARIES,)

SORTING: Final = "max", "min", "sort", "sorted"
"""The operations that keep the order of the items with equal keys."""

_MAX_DEPTH = 5
_SCALARS = NoneType, Number, bytes, date, str, timedelta
_SUMMARIES = "all", "any", "bool", "fsum", "isdisjoint", "isinstance", "issubset", "issuperset", "len", "mean", "prod"
_MAKE_SETS = "difference", "frozenset", "intersection", "set", "symmetric_difference", "union"
_DICTS = dict, frozendict, MappingProxyType
"""Other mappings may run any code when they are read."""
_MAKE_DICTS = "Counter", "defaultdict", "dict", "frozendict", "maketrans", "MappingProxyType", "OrderedDict"
_KEEP_ITEMS = "chain", "deque", "filter", "iter", "list", "reversed", "tuple"
_KEEP_ALL = "cast", "copy", "deepcopy", "field", "replace"
_HOLD = "partial", "SimpleNamespace"
_READ_ALL = "dumps", "encode", "format", "pformat", "repr", "str", "TopologicalSorter"


def joined(*taints: Taint) -> Taint:
    """Return the worst of some taints at each depth."""
    levels = tuple(map(max, zip_longest(*taints, fillvalue=Order.FIXED)))
    return VARIES if Order.VARIES in levels else levels


def holding(order: Order, *contents: Taint) -> Taint:
    """Return the taint of a container."""
    return joined((order, *joined(*contents))[:_MAX_DEPTH])


def outer(taint: Taint) -> Order:
    """Return the order of the value itself."""
    return taint[0] if taint else Order.FIXED


def is_shuffled(taint: Taint) -> bool:
    """Return whether an iteration over a value differs between nodes."""
    return outer(taint) >= Order.SET


def is_mapping(taint: Taint) -> bool:
    """Return whether a value is known to be a dictionary."""
    return outer(taint) in (Order.FIXED_KEYS, Order.KEYS)


def if_varying(*taints: Taint) -> Taint:
    """Return the taint of a plain value that is computed from others, whatever their order."""
    return VARIES if VARIES in taints else ()


def content_of(taint: Taint) -> Taint:
    """Return the taint of a sequence's item or a dictionary's value."""
    return if_varying(taint) or taint[1:]


def element_of(taint: Taint) -> Taint:
    """Return the taint of what an iteration yields."""
    return () if is_mapping(taint) else content_of(taint)


def picked_from(taint: Taint) -> Taint:
    """Return the taint of what an index or a key selects."""
    return VARIES if is_shuffled(taint) and not is_mapping(taint) else content_of(taint)


def listed(taint: Taint) -> Taint:
    """Return the taint of a list of what an iteration yields."""
    return holding(Order.ITEMS if is_shuffled(taint) else Order.FIXED, element_of(taint))


def keyed(taint: Taint) -> Taint:
    """Return the taint of a dictionary that is filled from another one, or from pairs."""
    values = content_of(taint if is_mapping(taint) else content_of(taint))
    return holding(Order.KEYS if is_shuffled(taint) else Order.FIXED_KEYS, values)


def printed(taint: Taint) -> Taint:
    """Return the taint of a text that shows a value."""
    return VARIES if any(each >= Order.SET for each in taint) else ()


def taint_of_value(value: Any, depth: int = 1) -> Taint:
    """Return what a value shows by itself: where it has sets. The order of small integers is alike on all nodes."""
    if isinstance(value, set | frozenset):
        return (Order.SET,) if any(type(each) is not int for each in value) else ()
    if depth == _MAX_DEPTH or not isinstance(value, (*_DICTS, list, tuple)):
        return ()
    order, contents = (Order.FIXED_KEYS, value.values()) if isinstance(value, _DICTS) else (Order.FIXED, value)
    return holding(order, *{taint_of_value(each, depth + 1) for each in contents})


def is_plain(value: Any, *, may_be_container: bool) -> bool:
    """Return whether a value is a text, a number or the like, or else a list, a tuple or a dictionary of those."""
    if may_be_container and type(value) in (dict, list, tuple):
        return all(isinstance(each, _SCALARS) for each in (value.values() if type(value) is dict else value))
    return isinstance(value, _SCALARS)


def result_of(name: str, operands: list[Taint], options: dict[str | None, Taint]) -> Taint:
    """Return the taint of a library's result. The object of a method is its first operand."""
    first, given = operands[0] if operands else (), [*operands, *options.values()]
    elements = joined(*map(element_of, operands))
    if VARIES in given or ("key" in options and name in SORTING and is_shuffled(first)):
        return VARIES  # of several items with the same key, the first one wins
    match name:
        case _ if name in _SUMMARIES:
            return ()
        case _ if name in _MAKE_SETS:
            return holding(Order.SET, elements)
        case _ if name in _MAKE_DICTS:
            return joined(*map(keyed, operands), holding(Order.FIXED_KEYS, *options.values()))
        case _ if name in _KEEP_ITEMS or name == "keys":
            return joined(*map(listed, operands))
        case _ if name in _KEEP_ALL:
            return joined(*given)
        case _ if name in _HOLD:
            return holding(Order.FIXED, *given)
        case _ if name in _READ_ALL:
            return printed(joined(*given))
        case "sorted":
            return holding(Order.FIXED, elements)
        case "max" | "min":
            return elements
        case "sum":  # which may join lists
            return VARIES if is_shuffled(first) and elements else elements
        case "from_iterable":
            return joined(listed(elements), (Order.ITEMS,) if is_shuffled(first) else ())
        case "fromkeys":
            return holding(outer(keyed(first)), *operands[1:])
        case "get" | "pop" | "setdefault":
            return joined(picked_from(first), *operands[2:])
        case "values":
            return holding(outer(listed(first)), content_of(first))
        case "items":
            return holding(outer(listed(first)), holding(Order.FIXED, content_of(first)))
        case "permutations" | "product":
            return holding(outer(listed(joined(*operands))), holding(Order.FIXED, elements))
        case "enumerate" | "zip" if not any(map(is_shuffled, operands)):
            return holding(Order.FIXED, holding(Order.FIXED, elements))
    return VARIES if any(map(is_shuffled, given)) else joined(*given)
