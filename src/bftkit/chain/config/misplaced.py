"""Find a validator's settings that have slipped into a table of node.toml, where they would have no effect.

In TOML, every line after a heading such as `[application]` belongs to that table, also one at the end of the file.
"""

from collections.abc import Collection, Iterator, Mapping
from difflib import get_close_matches
from typing import Any

from bftkit.plugins import engine_if_installed, installed_engines

_COMMON_WORDS = ("listen", "public", "workers", "data_dir", "genesis")
"""The settings whose names a table within `[application]` may use, as `[application.http]` does."""


def misplaced_text(name: str, table: str) -> str:
    """Describe a setting that is in a table, and what to do."""
    return f"{name} is in the table [{table}], where it has no effect; move its line above the first [table]"


def misplaced_settings(values: Mapping[str, Any], settings: Collection[str]) -> Iterator[str]:
    """Yield a sentence for each of some top-level settings that is in one of a file's tables by mistake."""
    for path, name in _suspects(values, settings):
        if not _may_be_own(path, name, values):
            other = ", or rename it if it is the application's own" if path[0] == "application" else ""
            yield misplaced_text(name, ".".join(path)) + other


def doubtful_settings(values: Mapping[str, Any], settings: Collection[str]) -> Iterator[str]:
    """Yield a sentence for each key of the application's own that has the name of one of some top-level settings."""
    for path, name in _suspects(values, settings):
        if _may_be_own(path, name, values):
            place = f"{name} is in the table [{'.'.join(path)}], where the validator ignores it"
            yield f"{place}; if you mean the validator's setting, move its line above the first [table]"


def _suspects(values: Mapping[str, Any], settings: Collection[str]) -> Iterator[tuple[tuple[str, ...], str]]:
    """Yield the table's path and the name of each key that looks like a slipped setting."""
    for path, table in _tables(values, ()):
        for name in table:
            if name in settings and not _belongs_there(path, name, table[name], values):
                yield path, name


def _may_be_own(path: tuple[str, ...], name: str, top: Mapping[str, Any]) -> bool:
    """Return whether the operator's code chooses the keys of a table, so that a suspect must not stop the node."""
    if path[0] != "application" or name == "engine":  # that suspect names a consensus engine
        return False
    return "genesis_arguments" in path or not any(kind in top["application"] for kind in ("class", "abci"))


def _tables(values: Mapping[str, Any], path: tuple[str, ...]) -> Iterator[tuple[tuple[str, ...], Mapping[str, Any]]]:
    """Yield each table at any depth, with its path. Only the last of an array of tables can take an added line."""
    for name, value in values.items():
        table = value[-1] if isinstance(value, list) and value else value
        if isinstance(table, dict):
            yield (*path, name), table
            yield from _tables(table, (*path, name))


def _belongs_there(path: tuple[str, ...], name: str, value: Any, top: Mapping[str, Any]) -> bool:
    """Return whether a key of a table only shares its name with a setting of the validator."""
    if path[0] == "engine_options":
        spec = engine_if_installed(str(top.get("engine", "")))
        return len(path) > 1 or spec is None or name in spec.options_type.__struct_encode_fields__
    if path[0] != "application":
        return False
    if name == "engine":  # such as a database's
        return not isinstance(value, str) or not get_close_matches(value.lower(), installed_engines(), 1, 0.8)
    if len(path) > 1:
        return name in _COMMON_WORDS
    if name == "halt_height":
        return "abci" in top["application"]  # an ABCI node also reads it there
    return name == "listen" and ("listen" in top or "sentries" in top)  # the application's own server
