"""Encode calls and format their results as text, without a cluster."""

import json
from collections.abc import Callable
from types import NoneType

from bftkit.apps.replicated.model.calls import value_in
from bftkit.apps.replicated.model.json_values import json_form
from bftkit.apps.replicated.model.machine import TypedMachine
from bftkit.apps.replicated.model.samples import call_from_words


def printed(machine: TypedMachine, line: str, execute: Callable[[bytes], bytes] | None = None) -> str:
    """Return the result of a call as JSON, or `ok`. By default, the machine executes the call outside a block."""
    procedure, call = call_from_words(machine.interface.procedures, line.split())
    execute = execute or (machine.query if procedure.is_query else machine.apply)
    value = value_in(procedure, execute(call))
    if procedure.result is NoneType:
        return "ok"
    return json.dumps(json_form(value, procedure.results.layout), ensure_ascii=False)
