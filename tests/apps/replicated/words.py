"""Encode calls and format their results as text, without a cluster."""

import json
import math
from collections.abc import Callable
from types import NoneType
from typing import Any

import msgspec

from bftkit.apps.replicated.model.calls import value_in
from bftkit.apps.replicated.model.json_values import LARGEST_SAFE_INTEGER
from bftkit.apps.replicated.model.machine import TypedMachine
from bftkit.apps.replicated.model.samples import call_from_words
from bftkit.apps.replicated.model.shapes import rename
from bftkit.apps.replicated.model.values import Layout, with_defaults


def printed(machine: TypedMachine, line: str, execute: Callable[[bytes], bytes] | None = None) -> str:
    """Return the result of a call as JSON, or `ok`. By default, the machine executes the call outside a block."""
    procedure, call = call_from_words(machine.interface.procedures, line.split())
    execute = execute or (machine.query if procedure.is_query else machine.apply)
    value = value_in(procedure, execute(call))
    if procedure.result is NoneType:
        return "ok"
    return json.dumps(json_form(value, procedure.results.layout), ensure_ascii=False)


def json_form(value: Any, layout: Layout | None = None) -> Any:
    """Convert an application value, including default attributes, to types that any JSON parser reads losslessly.

    Non-string keys, such as tuples, are written as JSON text. If two keys would have the same text, the dictionary
    becomes a list of pairs.
    """
    plain = msgspec.to_builtins(with_defaults(value), builtin_types=(bytes, bytearray, memoryview), enc_hook=bytes)
    return _rendered(rename(plain, layout.aliased) if layout is not None and layout.has_aliases else plain)


def _rendered(value: Any) -> Any:
    match value:
        case int() if abs(value) > LARGEST_SAFE_INTEGER:
            return str(value)
        case float() if not math.isfinite(value):
            return json.dumps(value)
        case bytes() | bytearray() | memoryview():
            return value.hex()
        case list() | tuple():
            return [_rendered(item) for item in value]
        case dict():
            pairs = [[_rendered(key), _rendered(item)] for key, item in value.items()]
            members = {key if isinstance(key, str) else json.dumps(key): item for key, item in pairs}
            return members if len(members) == len(pairs) else pairs
    return value
