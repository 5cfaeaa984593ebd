"""Encoding and comparison of the settings that all members must share."""

from collections.abc import Mapping
from hashlib import sha256
from typing import Final

from bftkit.protocol.wire.sanitize import printable

SHOWN_VALUE_BYTES: Final = 80
"""Maximum size of a setting's value in a hello.

Longer values are replaced by a digest.

The values only help to diagnose misconfiguration. Security relies on `config_digest`.
"""
PROGRAM_SETTING: Final = "application.schema"
"""Name of the setting that identifies the application class and the commands of its active version."""
SKIP_SETTING: Final = "node.skip"
"""Name of the setting that lists skipped commands.

It must match even between peers in different epochs.
"""
_KEYS_NAMED: Final = 4


def shown_settings(settings: Mapping[str, bytes]) -> tuple[tuple[str, bytes], ...]:
    """Return the `config` of a hello, from the names and encoded values of consensus-critical settings."""
    return tuple((key, _shown(value)) for key, value in sorted(settings.items()))


def _shown(value: bytes) -> bytes:
    return value if len(value) <= SHOWN_VALUE_BYTES else f"digest {sha256(value).hexdigest()[:32]}".encode()


def differing_keys(*settings: Mapping[str, object]) -> list[str]:
    """Return the sorted keys that are missing from any mapping or whose values differ."""
    keys = sorted({key for values in settings for key in values})
    return [key for key in keys if any(values.get(key) != settings[0].get(key) for values in settings)]


def differences(one: str, ones: Mapping[str, bytes], other: str, others: Mapping[str, bytes]) -> str:
    """Describe the first few settings that differ between the members named `one` and `other`."""
    keys, named = differing_keys(ones, others), []
    for key in keys[:_KEYS_NAMED]:
        here, there = (printable((of.get(key) or b"nothing").decode(errors="replace")) for of in (ones, others))
        named.append(f"{key}: {one} has {here}, {printable(other)} has {there}")
    return "; ".join(named) + ("; ..." if len(keys) > _KEYS_NAMED else "")
