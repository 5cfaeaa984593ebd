"""The check of the keys in `[application]` that only the operator's code reads. It only warns."""

from collections.abc import Iterator, Mapping
from dataclasses import fields
from difflib import get_close_matches
from typing import Any

from bftkit.chain import Genesis, ValidatorConfig
from bftkit.ops.doctor.findings import Finding
from bftkit.ops.doctor.node import ExaminedNode

_SIMILAR = 0.85
"""The ratio of `difflib` from which a key looks like a misspelt one."""


def own_keys(node: ExaminedNode) -> Iterator[Finding]:
    """No key of the application looks like a setting of the validator, or like a key of the genesis."""
    table = node.settings.get("application")
    advice = "Correct the line, unless your application reads that key."
    if isinstance(config := node.config_or_error, ValidatorConfig):
        yield from (Finding("WARN", each, advice) for each in config.doubts)
    if isinstance(table, dict) and not {"class", "abci"} & table.keys():  # those refuse an unknown key
        yield from (Finding("WARN", each, advice) for each in _doubts("application", table))
    yield Finding("PASS", "no key in [application] looks misplaced")


def _doubts(heading: str, table: Mapping[str, Any]) -> Iterator[str]:
    settings, of_genesis = ([each.name for each in fields(kind) if each.compare] for kind in (ValidatorConfig, Genesis))
    for name, value in table.items():
        if isinstance(value, dict):
            yield from _doubts(f"{heading}.{name}", value)
        elif name not in settings:  # `read_config` judges those
            place = f"{name} is in the table [{heading}], where the validator ignores it"
            match get_close_matches(name.lower().replace("-", "_"), settings + of_genesis, 1, _SIMILAR):
                case [meant] if meant in settings:
                    yield f"{place}; if you mean {meant}, write that above the first [table]"
                case [meant]:
                    yield f"{place}; {meant} is a key of the genesis, which node.toml cannot change"
