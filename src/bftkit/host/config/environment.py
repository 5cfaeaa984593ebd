"""Environment overrides: `BFTKIT_TABLE__KEY` overrides a key in a node's or observer's configuration file.

The double underscore avoids clashes with bftkit's other variables and with Kubernetes service variables.
"""

import os
import re
import tomllib
from typing import Any

import msgspec

from bftkit.host.config.node_schema import NodeFile
from bftkit.host.config.toml_positions import KeyPath

_VARIABLE = re.compile(r"BFTKIT_([A-Z]+)__(.+)")
_TABLES = (*NodeFile.__struct_fields__, "observer")


def apply_environment(content: dict[str, Any], layout: type[msgspec.Struct]) -> dict[KeyPath, str]:
    """Apply environment overrides to unvalidated file content.

    Returns:
        The name of the environment variable that set each key path.
    """
    tables = {field.name: field.type for field in msgspec.structs.fields(layout)}
    origins: dict[KeyPath, str] = {}
    for variable in sorted(os.environ):
        if (found := _VARIABLE.fullmatch(variable)) is None:
            continue
        table, key = found[1].lower(), found[2].lower()
        if table not in tables:
            if table in _TABLES:
                continue  # members and observers may share an environment
            origins[(table,)] = variable
        if isinstance(content.setdefault(table, {}), dict):
            content[table][key] = _value(os.environ[variable], tables.get(table), key)
            origins[table, key] = variable
    return origins


def misspelled_variables(layout: type[msgspec.Struct]) -> dict[str, str]:
    """Map each variable that uses one underscore instead of two to its correct spelling."""
    names = (
        f"BFTKIT_{table.name}__{key}".upper()
        for table in msgspec.structs.fields(layout)
        for key in getattr(table.type, "__struct_fields__", ())
    )
    return {wrong: name for name in names if (wrong := name.replace("__", "_")) in os.environ}


def _value(text: str, section: Any, key: str) -> Any:
    """Parse the value of an environment variable.

    The value stays a string if the configuration key accepts that string. Otherwise it is parsed as TOML.
    """
    fields = msgspec.structs.fields(section) if hasattr(section, "__struct_fields__") else ()
    try:
        return msgspec.convert(text, next((field.type for field in fields if field.name == key), str))
    except (msgspec.ValidationError, UnicodeError):
        try:
            return tomllib.loads(f"value = {text}")["value"]
        except (ValueError, RecursionError):
            return text  # validation will report the expected type
