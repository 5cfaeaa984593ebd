"""Write configuration files with comments, and list the settings that members compare when they connect."""

import json
import re
import textwrap
import tomllib
from collections.abc import Mapping
from contextlib import suppress
from datetime import date, datetime, time
from typing import Any, get_args, get_origin

import msgspec

from bftkit.core.genesis_arguments import decode_arguments, encode_arguments
from bftkit.core.ids import digest_of
from bftkit.errors import ConfigurationError
from bftkit.host.config.file_format import FORMAT_LINES
from bftkit.host.config.genesis_schema import GenesisConfig, StartSection
from bftkit.host.config.schema import CLUSTER_CHANGE, meta_of

WIDTH = 100
"""Maximum width of comment lines in generated files."""


def toml_value(value: Any) -> str:
    """Format a value as inline TOML.

    Raises:
        TypeError: TOML cannot represent the value, for example None.
    """
    if isinstance(value, bool):
        return "true" if value else "false"
    if isinstance(value, int | float):
        return repr(value)
    if isinstance(value, str):
        # JSON escapes are TOML escapes; DEL is the one character that only TOML wants escaped.
        return json.dumps(value, ensure_ascii=False).replace("\x7f", "\\u007f")
    if isinstance(value, date | time):
        return value.isoformat()
    if isinstance(value, list | tuple):
        return f"[{', '.join(toml_value(item) for item in value)}]"
    if isinstance(value, Mapping):
        return f"{{{', '.join(f'{toml_key(name)} = {toml_value(item)}' for name, item in value.items())}}}"
    raise TypeError(f"TOML cannot represent a value of type {type(value).__name__}")


def toml_key(name: str) -> str:
    """Return the name of a key, quoted if TOML requires it."""
    return name if re.fullmatch(r"[A-Za-z0-9_-]+", name) else toml_value(name)


def _comment(text: str) -> list[str]:
    return textwrap.wrap(text, WIDTH, initial_indent="# ", subsequent_indent="# ")


def _section(header: str, section: msgspec.Struct, *, comments: bool = True) -> list[str]:
    """Render a TOML table as a list of lines.

    A key without a value is written as a comment.
    """
    lines = [header]
    for field in msgspec.structs.fields(section):
        value, meta = getattr(section, field.name), meta_of(field.type)
        if isinstance(value, msgspec.Struct):  # a table within this one; it is the last field
            if value != field.default:
                lines += _section(f"[{header.strip('[]')}.{field.name}]", value, comments=comments)
            continue
        if comments and meta is not None:
            notes = [*_bounds(meta), (meta.extra or {})["applies"]]
            lines += _comment(f"{meta.description} ({', '.join(notes)})")
        # TOML has no null.
        lines.append(f"# {field.name} =" if value is None else f"{field.name} = {toml_value(value)}")
    return lines


def render_genesis(genesis: GenesisConfig) -> str:
    """Render genesis settings as a commented `genesis.toml` file."""
    lines = _comment("Settings that all members of the group must agree on. Give every member the same file.")
    lines += _comment(
        f'Members refuse to connect if they disagree on a key marked "{CLUSTER_CHANGE}", and report the '
        "key. The file describes the initial cluster. To change a running cluster, use `bftkit engine swap`, "
        "`bftkit cluster add`, `remove`, `replace` and `upgrade`, and `bftkit keys rotate`. A node with an operator's "
        "key also proposes a hot swap if you change the engine here."
    )
    lines += ["", *FORMAT_LINES, "", *_section("[cluster]", genesis.cluster), "", "[engine_options]"]
    lines += [f"{toml_key(name)} = {toml_value(value)}" for name, value in genesis.engine_options.items()]
    if genesis.genesis_arguments:
        lines += ["", "[genesis_arguments]", *_comment("Arguments of the application's @genesis. They never change.")]
        lines += [f"{toml_key(name)} = {toml_value(value)}" for name, value in genesis.genesis_arguments.items()]
    lines += ["", *_section("[limits]", genesis.limits), "", *_section("[operators]", genesis.operators)]
    slots = (genesis.slots,) if genesis.slots.origin is not None else ()
    tables = (
        ("[[authorities]]", genesis.authorities),
        ("[[members]]", genesis.members),
        ("[slots]", slots),
        ("[[epochs]]", genesis.epochs),
    )
    for header, sections in tables:
        for number, section in enumerate(sections):
            # Explain the keys of a repeated table only once.
            lines += ["", *_section(header, section, comments=number == 0)]
    return "\n".join(lines) + "\n" + render_start(genesis.start)


def render_start(start: StartSection) -> str:
    """Render the `[start]` table, or return an empty string if the cluster was not restored from a backup."""
    return "" if start == StartSection() else "\n".join(["", *_section("[start]", start), ""])


def with_table(text: str, name: str, table: msgspec.Struct) -> str:
    """Add or replace a table in a TOML document.

    Raises:
        ConfigurationError: The existing table cannot be replaced safely.
    """
    rest = re.sub(rf"^\[{name}\].*(\n(?![ \t]*\[).*)*\n?", "", text, flags=re.MULTILINE)
    new = "\n".join([rest.rstrip(), "", *_section(f"[{name}]", table), ""])
    with suppress(tomllib.TOMLDecodeError):
        if tomllib.loads(new) == tomllib.loads(text) | {name: msgspec.to_builtins(table)}:
            return new
    raise ConfigurationError(f"cannot replace table [{name}] automatically; remove it from the file and retry")


def render_node(node: msgspec.Struct) -> str:
    """Render a node's settings as a commented `bftkit.toml` or `observer.toml` file."""
    lines = [*_comment("This node's own settings; paths are relative to this file."), "", *FORMAT_LINES]
    for field in msgspec.structs.fields(node):
        table, meta = getattr(node, field.name), meta_of(field.type)
        if field.name == "signer" and table == field.default:
            continue  # only `bftkit signer init` can fill it in
        if meta is None:
            lines += ["", *_section(f"[{field.name}]", table)]
        else:
            # A table whose keys the operator chooses.
            lines += ["", f"[{field.name}]", *_comment(f"{meta.description} ({(meta.extra or {})['applies']})")]
            lines += [f"{toml_key(name)} = {toml_value(value)}" for name, value in table.items()]
    return "\n".join(lines) + "\n"


def consensus_settings(genesis: GenesisConfig) -> list[tuple[str, str]]:
    """Return the settings that all members must share, as sorted (key, TOML value) pairs.

    Two members compare them when they connect. Addresses and the application's import path are left out because
    members and classes may move, and scheduled epochs because they are only proposals.
    """
    cluster = msgspec.structs.asdict(genesis.cluster) | {"application_name": genesis.cluster.required_application()}
    if not genesis.cluster.application_governs:
        del cluster["application_governs"]  # members of an earlier release do not know the key
    del cluster["first_engine_name"], cluster["first_engine_options"]  # the loader has applied them
    found = [("cluster." + name, value) for name, value in cluster.items() if name != "application"]
    found += [("engine_options." + name, value) for name, value in genesis.engine_options.items()]
    found += [("limits." + name, value) for name, value in msgspec.structs.asdict(genesis.limits).items()]
    found += [
        # Two files may write the same key in upper and in lower case.
        ("operators.keys", [each.lower() for each in genesis.operators.keys]),
        ("operators.threshold", genesis.operators.threshold),
    ]
    if genesis.genesis_arguments:
        # Use a single value, because a hello holds few settings, and normalize it, because key order may differ.
        arguments = decode_arguments(encode_arguments(genesis.genesis_arguments))
        found.append(("genesis_arguments", msgspec.json.encode(arguments).decode()))
    if genesis.start != StartSection():
        found += [("start." + name, value) for name, value in msgspec.structs.asdict(genesis.start).items()]
    for member in genesis.members:
        found += [
            (f"members.{member.name}.public_key", member.public_key.lower()),
            (f"members.{member.name}.leader_share", member.leader_share),
        ]
        if member.authority:
            found.append((f"members.{member.name}.authority", member.authority))
    if authorities := genesis.first_authorities():
        names, digest = ", ".join(each.name for each in authorities), digest_of("authorities", authorities).hex()[:32]
        found.append(("authorities", f"{names} with the digest {digest}"))
    return sorted((name, "" if value is None else toml_value(value)) for name, value in found)


_WORDS = {
    bool: "true or false",
    int: "an integer",
    float: "a number",
    str: "a string",
    datetime: "a date and time",
}


def type_in_words(annotation: Any) -> str:
    """Describe the values of a type for an error message, such as "an integer, at least 1"."""
    meta = meta_of(annotation)
    if meta is not None:
        return ", ".join([type_in_words(get_args(annotation)[0]), *_bounds(meta)])
    if annotation in _WORDS:
        return _WORDS[annotation]
    if get_origin(annotation) is dict:
        return "a table"
    choices = get_args(annotation)
    if choices[1:] == (Ellipsis,):
        return f"a list in which each item is {type_in_words(choices[0])}"
    if choices and all(isinstance(choice, str) for choice in choices):
        return "one of " * (len(choices) > 1) + ", ".join(f'"{choice}"' for choice in choices)
    words = [type_in_words(choice) for choice in choices if choice is not type(None)]
    return " or ".join(words) if words else getattr(annotation, "__name__", str(annotation))


def _bounds(meta: msgspec.Meta) -> list[str]:
    return [f"{words} {bound}" for words, bound in (("at least", meta.ge), ("at most", meta.le)) if bound is not None]
