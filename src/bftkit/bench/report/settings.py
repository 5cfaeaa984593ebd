"""The settings of a run. Only runs with equal settings can be compared."""

from collections.abc import Collection, Mapping, Sequence
from typing import Any

from bftkit.bench.load.generator import ENVELOPE_COMMANDS
from bftkit.bench.run import PLAN_SETTINGS

GUARANTEES = {"tls": "TLS", "fsync": "syncs", "signature_scheme": "signatures"}
"""Guarantees that a measurement may switch off; named in words only if they are."""
WORDS = {
    "mode": "{}",
    "application": "{}",
    "commands_digest": "commands {}",
    "engine": "{}",
    "replicas": "{} replicas",
    "groups": "{} groups",
    "payload_bytes": "{:,} bytes",
    "submit": "{}",
    "outstanding": "{:,} outstanding",
    "callers": "{:,} callers",
    "rate": "{:,.0f} due each second",
    "seconds": "{:g} s",
    "envelope_commands": "{:,} signed together",
}
"""Each setting in words."""
EARLIER_DEFAULTS = {"envelope_commands": ENVELOPE_COMMANDS, "groups": 1}
"""Values of settings that documents of earlier versions do not contain."""
SETTINGS = ("mode", *PLAN_SETTINGS, "application", "commands_digest", *GUARANTEES)


def combination_of(run: Mapping[str, Any]) -> dict[str, Any]:
    """Return the settings of a run by name; None for a setting that it does not contain."""
    return {name: run.get(name, EARLIER_DEFAULTS.get(name)) for name in SETTINGS}


def common_settings(runs: Sequence[Mapping[str, Any]]) -> dict[str, Any]:
    """Return the settings that all runs share."""
    first, *others = map(combination_of, runs)
    return {name: value for name, value in first.items() if all(other[name] == value for other in others)}


def combination_words(run: Mapping[str, Any], without: Collection[str] = ()) -> str:
    """Return the settings of a run in words, except those in `without`, unset ones and defaults."""
    words = []
    for name, value in run.items():
        if name not in SETTINGS or name in without or value is None or _is_default(name, run):
            continue
        if name in GUARANTEES:
            words += [] if value else [f"no {GUARANTEES[name]}"]
        else:
            words.append(WORDS.get(name, f"{name.replace('_', ' ')} {{}}").format(value))
    return ", ".join(words)


def _is_default(name: str, run: Mapping[str, Any]) -> bool:
    if name == "processes":
        return bool(run[name] == run.get("replicas"))
    if name in EARLIER_DEFAULTS:
        return bool(run[name] == EARLIER_DEFAULTS[name])
    return name == "mode" and run[name] == "clients"
