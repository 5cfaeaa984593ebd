"""`bftkit engine`: list, swap, create and test engines.

Start with `Engine.verbs`, which maps each subcommand to its module.
"""

from collections.abc import Mapping
from typing import ClassVar

import click

from bftkit.cli.help import Command
from bftkit.cli.main import LazyGroup
from bftkit.cli.options import emit, json_option, table
lazy from bftkit.plugins import load_engines


class Engine(LazyGroup):
    """Subcommands of `bftkit engine`."""

    verbs: ClassVar[Mapping[str, str]] = {
        "list": "engine:list_engines",
        "swap": "engine.swap:swap_engine",
        "new": "engine.new:new_engine",
        "test": "engine.conformance:test_engine",
    }


@click.group(cls=Engine)
def engine() -> None:
    """List, swap, create and test engines."""


@click.command("list", cls=Command)
@json_option
def list_engines(as_json: bool) -> None:
    """List the installed engines, with the fault bound of those that declare one."""
    engines = [
        {
            "name": name,
            "version": spec.version,
            "fault_model": str(spec.fault_model),
            "fault_bound": str(spec.fault_bound or spec.fault_model.bound),
            "options": list(spec.options_type.__struct_fields__),
        }
        for name, spec in sorted(load_engines().items())
    ]
    columns = ("name", "version", "fault_model", "fault_bound")
    text = table(columns, [[str(row[column] or "") for column in columns] for row in engines])
    emit({"engines": engines}, text if engines else "no engine is installed", as_json=as_json)
