"""The settings that members must share: how a hello shows them, and which of them differ."""

from collections.abc import Mapping
from hashlib import sha256
from typing import Final

from bftkit.protocol.wire.sanitize import printable

SHOWN_VALUE_BYTES: Final = 80
"""Greatest length of a setting's value in a hello; a digest stands for a longer one. The values reveal mistakes of
operators; `config_digest` is secure."""
PROGRAM_SETTING: Final = "application.schema"
"""The class of the application, and its commands in the version that is in force."""
SKIP_SETTING: Final = "node.skip"
"""The setting for commands that are not executed. It must be equal in all epochs."""
_KEYS_NAMED: Final = 4


def shown_settings(settings: Mapping[str, bytes]) -> tuple[tuple[str, bytes], ...]:
    """Return the `config` of a hello, from the names and encoded values of consensus-critical settings."""
    return tuple((key, _shown(value)) for key, value in sorted(settings.items()))


def _shown(value: bytes) -> bytes:
    return value if len(value) <= SHOWN_VALUE_BYTES else f"digest {sha256(value).hexdigest()[:32]}".encode()


def differing_keys(*settings: Mapping[str, object]) -> list[str]:
    """Return, sorted, the keys that do not have the same value in all of these mappings, or that one of them lacks."""
    keys = sorted({key for values in settings for key in values})
    return [key for key in keys if any(values.get(key) != settings[0].get(key) for values in settings)]


def differences(one: str, ones: Mapping[str, bytes], other: str, others: Mapping[str, bytes]) -> str:
    """Return the first settings in which two members differ, with both values; `one` and `other` are their names."""
    keys, named = differing_keys(ones, others), []
    for key in keys[:_KEYS_NAMED]:
        here, there = (printable((of.get(key) or b"nothing").decode(errors="replace")) for of in (ones, others))
        named.append(f"{key}: {one} has {here}, {printable(other)} has {there}")
    return "; ".join(named) + ("; ..." if len(keys) > _KEYS_NAMED else "")
