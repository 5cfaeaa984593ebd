"""Generate the configuration reference from the types that define each file."""

import re
from collections.abc import Iterator
from typing import Any, get_args

import msgspec

from bftkit import load_engine
from bftkit.client.config import ClientFile
from bftkit.host.config.genesis_schema import GenesisConfig
from bftkit.host.config.node_schema import NodeFile
from bftkit.host.config.observer_file import ObserverFile
from bftkit.host.config.render import toml_value, type_in_words
from bftkit.host.config.schema import CLUSTER_CHANGE, meta_of
from bftkit.host.config.signer_file import SignerFile
from docs.generators.markdown import definition, escaped
from docs.generators.source import attribute_docstrings

FILES: dict[str, type[msgspec.Struct]] = {
    "genesis.toml": GenesisConfig,
    "bftkit.toml": NodeFile,
    "observer.toml": ObserverFile,
    "signer.toml": SignerFile,
    "client.toml": ClientFile,
}


def file_keys(name: str) -> str:
    """Describe each key of a file: first the top-level keys, then each table."""
    file, keys, tables = FILES[name], [], []
    for field in msgspec.structs.fields(file):
        table = _table_of(field.type)
        if table is None:
            keys.append(_key(file, field))
            continue
        header, _, text = (table.__doc__ or "").partition(": ")
        tables += [f"### {header}\n", *_paragraphs(text[0].upper() + text[1:], end="\n")]
        for each in msgspec.structs.fields(table):
            if inner := _table_of(each.type):
                tables += [
                    f"### `[{field.name}.{each.name}]`\n",
                    *(_key(inner, one) for one in msgspec.structs.fields(inner)),
                ]
            else:
                tables.append(_key(table, each))
    return "\n".join(keys + tables)


def engine_options(engine: str) -> str:
    """Describe each option of an engine."""
    options = load_engine(engine).options_type
    return "\n".join(
        _key(options, field, *_range_of(options, field), applies=CLUSTER_CHANGE)
        for field in msgspec.structs.fields(options)
    )


def _table_of(annotation: Any) -> type[msgspec.Struct] | None:
    """Return the type of a table, or of each table in a list."""
    first = next(iter(get_args(annotation)), annotation)
    return first if isinstance(first, type) and issubclass(first, msgspec.Struct) else None


def _range_of(options: type[msgspec.Struct], field: msgspec.structs.FieldInfo) -> Iterator[str]:
    """Yield the range of a numeric option, parsed from the engine's error for an out-of-range value."""
    if int in (field.type, *get_args(field.type)):
        try:
            options(**{field.name: -1})
        except ValueError as error:
            ((least, most),) = re.findall(r"must be between (\d+) and (\d+)", str(error))
            yield f"at least {least}, at most {most}"


def _paragraphs(text: str, end: str = "") -> list[str]:
    return [escaped(paragraph) + end for paragraph in text.split("\n\n")]


def _key(table: type[msgspec.Struct], field: msgspec.structs.FieldInfo, *bounds: str, applies: str = "") -> str:
    if meta := meta_of(field.type):
        text, applies = meta.description or "", (meta.extra or {})["applies"]
    else:
        text = attribute_docstrings(table.__module__, table.__name__)[field.name]
    default = field.default if field.default_factory is msgspec.NODEFAULT else field.default_factory()
    if field.required or default is None:
        term = f"`{field.name}` ({'required' if field.required else 'optional'})"
    else:
        term = f"`{field.name} = {toml_value(default)}`"
    values = ", ".join([type_in_words(field.type), *bounds])
    facts = f"{values[0].upper()}{values[1:]}." + (f" Applies: {applies}." if applies else "")
    *first, last = _paragraphs(text)
    return definition(term, *first, f"{last}\\\n  *{escaped(facts)}*")
