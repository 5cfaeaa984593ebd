"""Generate the configuration reference from the types that define each file."""

import dataclasses
import json
import re
from typing import Any, Literal, get_args, get_origin

import msgspec

from bftkit import Genesis, ValidatorConfig, load_engine
from docs.generators.markdown import definition, escaped
from docs.generators.source import described_attributes

FILES: dict[str, Any] = {"genesis.toml": Genesis, "node.toml": ValidatorConfig}
NOT_LISTED = {"genesis", "data_dir", "file", "_in_file"}
"""Attributes that have another meaning in the file, which the page explains, or that the file lacks."""


def file_keys(name: str) -> str:
    """Describe each key of a file."""
    kind = FILES[name]
    return "\n".join(
        _key(kind, field.name, field.default if field.default_factory is dataclasses.MISSING else {})
        for field in dataclasses.fields(kind)
        if field.name not in NOT_LISTED
    )


def engine_options(engine: str) -> str:
    """Describe each option of an engine."""
    options = load_engine(engine).options_type
    return "\n".join(
        _key(options, field.name, field.default, _values_of(options, field))
        for field in msgspec.structs.fields(options)
    )


def _values_of(options: type[msgspec.Struct], field: msgspec.structs.FieldInfo) -> str:
    """Describe the choices of an option, or its range, which is parsed from the engine's error for a wrong value."""
    if get_origin(field.type) is Literal:
        return f"One of {', '.join(map(json.dumps, get_args(field.type)))}."
    if int in (field.type, *get_args(field.type)):
        try:
            options(**{field.name: -1})
        except ValueError as error:
            ((least, most),) = re.findall(r"must be between (\d+) and (\d+)", str(error))
            return f"At least {least}, at most {most}."
    return ""


def _key(owner: type, name: str, default: object, values: str = "") -> str:
    if default is dataclasses.MISSING:
        term = f"`{name}` (required)"
    elif default in (None, b""):
        term = f"`{name}` (optional)"
    else:
        term = f"`{name} = {json.dumps(default)}`"
    text = described_attributes(owner)[name]
    return definition(term, *map(escaped, [*text.split("\n\n"), values]))
