"""Encode and decode the arguments for the application's `genesis` method."""

from collections.abc import Mapping
from contextlib import suppress
from decimal import Decimal, InvalidOperation
from typing import Any

import msgspec

from bftkit.core.ids import canonical
from bftkit.errors import ConfigurationError

MAX_ARGUMENTS_BYTES = 65_536
"""Maximum size of the encoded genesis arguments, kept small because every proof and epoch chain includes them."""

EncodedArguments = bytes | msgspec.UnsetType
"""The type of `Genesis.arguments`."""


def exact_float(text: str) -> float | str:
    """Parse a TOML float, but keep its text if a float would lose digits that a `Decimal` argument needs."""
    with suppress(InvalidOperation):  # the exponent is too large even for a Decimal
        if (exact := Decimal(text)).is_nan() or exact == Decimal(repr(float(text))):
            return float(text)
    return text


def encode_arguments(arguments: Mapping[str, Any] | None) -> EncodedArguments:
    """Encode the genesis arguments as canonical msgpack.

    Raises:
        ConfigurationError: The arguments are too large or cannot be serialized.
    """
    if not arguments:
        return msgspec.UNSET
    try:
        data = canonical(msgspec.convert(arguments, dict[str, Any]))
    except OverflowError:
        raise ConfigurationError("a genesis argument exceeds 64 bits; write it as a string of digits") from None
    except (msgspec.MsgspecError, RecursionError, TypeError, UnicodeError) as error:
        raise ConfigurationError(f"cannot encode the genesis arguments: {error}") from None
    if len(data) > MAX_ARGUMENTS_BYTES:
        raise ConfigurationError(
            f"the genesis arguments are too large: {len(data):,} bytes, but the maximum is {MAX_ARGUMENTS_BYTES:,}; "
            "put a large state into a file, and pass it as --initial-state or `initial_state`"
        )
    return data


def decode_arguments(arguments: EncodedArguments) -> dict[str, Any]:
    """Decode genesis arguments into a dictionary.

    The keys of nested dictionaries are sorted.
    """
    return {} if arguments is msgspec.UNSET else msgspec.msgpack.decode(arguments, type=dict[str, Any])
