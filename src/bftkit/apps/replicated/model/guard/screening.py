"""What a call gets in place of a value that could differ between nodes. Rewritten code calls these functions.

A forbidden function fails only when it is called, so a class may keep one for the program around it.
"""

import logging
import random
from collections import Counter, OrderedDict, defaultdict
from collections.abc import Callable, Iterator
from functools import cache, lru_cache, partial
from itertools import compress
from operator import is_
from types import FunctionType, MappingProxyType, MethodType
from typing import Any, Final

import msgspec

from bftkit.apps.replicated.execution.error_codes import ErrorCode
from bftkit.apps.replicated.execution.meter import Meter, current_meter, remaining_steps, stop
from bftkit.apps.replicated.model.guard.constants import Varying
from bftkit.apps.replicated.model.guard.log_records import is_enabled_in_a_command, run_for_log
from bftkit.apps.replicated.model.guard.ordered_sets import ORDERED_TYPES, as_ordered, in_order, is_unordered
from bftkit.apps.replicated.model.guard.shuffled_keys import first_keys_of, has_keys_of_set
from bftkit.apps.replicated.model.guard.sources import Source, source_of

CACHE: Final = type(cache(len))
"""The type of a function behind `functools.cache` or `lru_cache`."""

LARGE_CONSTANT: Final = 1_000
"""Number of items from which all calls share the ordered copy of a constant, instead of making their own."""

LOGGING_NAMES: Final = "critical", "debug", "error", "exception", "fatal", "info", "log", "warn", "warning"
"""The functions of `logging` and the methods of its loggers that write a record."""

LEVEL_TEST: Final = "isEnabledFor"
"""The method by which a call could learn the log level of its node."""

_MAPPINGS, _SEQUENCES = (dict, frozendict, MappingProxyType, defaultdict, OrderedDict, Counter), (list, tuple)
_LOGGERS = logging.Logger, logging.LoggerAdapter

_constants: dict[int, Any] = {}
"""The objects that exist before any call and need screening, by id. Other containers pass without a look inside."""

_shared_copies: dict[int, Any] = {}
"""For each large constant that needs screening only for its sets, the copy, or None until a call has needed it."""


def contents_of(value: Any) -> list[Any]:
    """Return the items of a plain container, or what a `partial` will call and pass."""
    if type(value) in _MAPPINGS:
        return [*value.values()]
    if type(value) in _SEQUENCES or _is_named_tuple(value):
        return [*value]
    if type(value) is partial:
        return [value.func, *value.args, *value.keywords.values()]
    return []


def _is_named_tuple(value: Any) -> bool:
    return issubclass(type(value), tuple) and hasattr(type(value), "_make")


def is_suspect(value: Any, is_own: Callable[[str], bool]) -> bool:
    """Return whether a value that exists before any call must be screened, and remember it if so.

    Args:
        value: Any value.
        is_own: Returns whether a module belongs to the application.
    """
    waiting, seen, suspects = [value], {id(value)}, []
    for each in waiting:
        function = each.__func__ if type(each) is MethodType else each
        if type(function) is CACHE and is_own(str(getattr(function, "__module__", ""))):
            _constants[id(function)] = function
            suspects.append(each)
        elif _needs_sorting(each) or isinstance(each, random.Random) or _has_stand_in(each):
            suspects.append(each)
        inner = [item for item in contents_of(each) if id(item) not in seen]
        seen.update(map(id, inner))
        waiting += inner
    if suspects:
        _constants[id(value)] = value
        has_only_sets = all(map(_needs_sorting, suspects))
        if has_only_sets and len(waiting) + sum(map(len, suspects)) >= LARGE_CONSTANT:
            _shared_copies.setdefault(id(value), None)
    return bool(suspects)


def _needs_sorting(value: Any) -> bool:
    return type(value) in ORDERED_TYPES or (type(value) in _MAPPINGS and has_keys_of_set(value))


def _has_stand_in(value: Any) -> bool:
    is_replaced = value is set or value is frozenset or value is getattr or _writes_log(value) or _tests_level(value)
    return is_replaced or source_of(value) is not None or any(_screened_defaults(value))


def _writes_log(value: Any) -> bool:
    if type(value) is MethodType:
        return isinstance(value.__self__, _LOGGERS) and getattr(value, "__name__", "") in LOGGING_NAMES
    return type(value) is FunctionType and value.__module__ == "logging" and value.__name__ in LOGGING_NAMES


def _tests_level(value: Any) -> bool:
    is_of_logger = type(value) is MethodType and isinstance(value.__self__, _LOGGERS)
    return is_of_logger and getattr(value, "__name__", "") == LEVEL_TEST


def _screened_defaults(value: Any) -> Iterator[tuple[int, str, Any]]:
    """Yield the position, the name and the factory of the fields of a Struct whose default is a set or is forbidden."""
    if isinstance(value, type) and issubclass(value, msgspec.Struct):
        first = len(value.__struct_fields__) - len(value.__struct_defaults__)
        for position, default in enumerate(value.__struct_defaults__, first):
            factory = getattr(default, "factory", None) if type(default).__name__ == "Factory" else None
            if factory is set or _source_behind(factory) is not None:
                yield position, value.__struct_fields__[position], factory


def _source_behind(function: Any) -> Source | None:
    return source_of(function.func if type(function) is partial else function)


def ordered(value: Any) -> Any:
    """Screen a value that may be a plain set, which the call has just made."""
    return as_ordered(value) if type(value) in ORDERED_TYPES and current_meter.get() is not None else value


def consumed(value: Any) -> Any:
    """Screen a value that is about to be unpacked, or to be passed to a function such as `list`."""
    return in_order(value) if is_unordered(value) and current_meter.get() is not None else value


def counted(iterable: Any) -> Any:
    """Screen what a `for` loop is about to iterate over, and make each of its items take a step."""
    if current_meter.get() is None:
        return iterable
    return compress(in_order(iterable) if is_unordered(iterable) else iterable, remaining_steps.get())


def screen(value: Any) -> Any:
    """Screen a variable or an attribute. A class stays as it is, because it may be needed for `isinstance`."""
    meter = current_meter.get()
    if meter is None:
        return value
    if id(value) in _constants:
        return _stand_in_for_constant(value, meter)
    return _stand_in(value, meter) if callable(value) else _unless_forbidden(value, meter)


def screen_variable(constant: Varying, value: Any) -> Any:
    """Screen a global that differs between nodes, or a parameter whose default does."""
    if constant.holder is None or value is constant.holder:
        _refuse(constant)
    return value


def screen_owner(constant: Varying, owner: Any) -> Any:
    """Screen an object whose attribute is about to be read, and has the name of one that differs between nodes."""
    classes = owner.__mro__ if isinstance(owner, type) else type(owner).__mro__
    holders = (each for each in (owner, *classes) if constant.name in getattr(each, "__dict__", ()))
    if owner is constant.holder or next(holders, None) is constant.holder:
        _refuse(constant)
    return owner


def _refuse(constant: Varying) -> None:
    if (meter := current_meter.get()) is not None and meter.is_replicated:
        stop(constant.source.code, f"{constant.source.name} to compute {constant.name}")


def screen_callee(value: Any) -> Any:
    """Screen a variable or an attribute that is about to be called."""
    meter = current_meter.get()
    if meter is not None and meter.is_replicated and isinstance(value, type):
        if (source := source_of(value)) is not None:
            return partial(_call_source, source, value)
        if id(value) in _constants and (defaults := list(_screened_defaults(value))):
            return partial(_make_struct, value, defaults)
    return screen(value)


def _stand_in_for_constant(value: Any, meter: Meter) -> Any:
    """Return the call's own version of a constant, with ordered sets, empty caches and no forbidden functions."""
    if id(value) in _shared_copies:
        if _shared_copies[id(value)] is None:
            _shared_copies[id(value)] = _copy_of(value, meter)
        return _shared_copies[id(value)]
    if id(value) not in meter.copies:
        meter.copies[id(value)] = _copy_of(value, meter)
    return meter.copies[id(value)]


def _copy_of(value: Any, meter: Meter) -> Any:
    if type(value) in ORDERED_TYPES:
        return as_ordered(value)
    if type(value) is CACHE and id(value) in _constants:  # every node must run the function equally often
        return lru_cache(**value.cache_parameters())(value.__wrapped__)
    if isinstance(value, random.Random) and meter.is_replicated:
        stop(ErrorCode.USES_RANDOMNESS, "a generator that outlives the call")
    if not (contents := contents_of(value)):
        return _stand_in(value, meter) if callable(value) else _unless_forbidden(value, meter)
    meter.copies[id(value)] = value  # a container may contain itself
    items = [_stand_in_for_constant(each, meter) for each in contents]
    if all(map(is_, items, contents, strict=True)) and not _needs_sorting(value):
        return value
    if type(value) is partial:
        positional = 1 + len(value.args)
        options = dict(zip(value.keywords, items[positional:], strict=True))
        return partial(items[0], *items[1:positional], **options)
    if type(value) in _SEQUENCES:
        return type(value)(items)
    if _is_named_tuple(value):
        return value._make(items)
    mapping = dict(zip(value, items, strict=True))
    if _needs_sorting(value):
        mapping = {key: mapping[key] for key in (*first_keys_of(value), *in_order(mapping))}
    return defaultdict(value.default_factory, mapping) if type(value) is defaultdict else type(value)(mapping)


def _stand_in(function: Callable[..., Any], meter: Meter) -> Any:
    if function is set or function is frozenset:
        return ORDERED_TYPES[function]
    if function is getattr:
        return _screened_getattr
    if _writes_log(function):
        return partial(run_for_log, function)
    if meter.is_replicated and _tests_level(function):
        return is_enabled_in_a_command
    if type(function) is MethodType and id(function.__func__) in _constants:
        return MethodType(_stand_in_for_constant(function.__func__, meter), function.__self__)
    if meter.is_replicated and not isinstance(function, type) and (source := source_of(function)) is not None:
        return partial(_call_source, source, function)
    return function


def _unless_forbidden(value: Any, meter: Meter) -> Any:
    """Fail at an object such as `os.environ`, which can be used without a call."""
    if meter.is_replicated and (source := source_of(value)) is not None:
        stop(source.code, source.name)
    return value


def _screened_getattr(*arguments: Any) -> Any:
    return screen(getattr(*arguments))


def _call_source(source: Source, function: Callable[..., Any], /, *arguments: Any, **options: Any) -> Any:
    if source.is_harmless is None or not source.is_harmless(arguments, options):
        stop(source.code, source.name)
    return function(*arguments, **options)


def _make_struct(kind: type, defaults: list[tuple[int, str, Any]], /, *arguments: Any, **options: Any) -> Any:
    """Make a Struct, whose factories msgspec would call without any code of the application."""
    for position, name, factory in defaults:
        if position >= len(arguments) and name not in options:
            if source := _source_behind(factory):
                stop(source.code, source.name)
            options[name] = ordered(factory())
    return kind(*arguments, **options)
