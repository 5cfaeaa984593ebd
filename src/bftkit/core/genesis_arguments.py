"""The arguments of the application's `genesis`, as a genesis holds them."""

from collections.abc import Mapping
from typing import Any

import msgspec

from bftkit.core.ids import canonical
from bftkit.errors import ConfigurationError

MAX_ARGUMENTS_BYTES = 65_536
"""Maximum length of the encoded arguments. Every proof and every chain of epochs contains them."""

EncodedArguments = bytes | msgspec.UnsetType
"""The value of `Genesis.arguments`."""


def encode_arguments(arguments: Mapping[str, Any] | None) -> EncodedArguments:
    """Return arguments as a genesis holds them; raise ConfigurationError if they are too long, or no plain values."""
    if not arguments:
        return msgspec.UNSET
    try:
        data = canonical(msgspec.convert(arguments, dict[str, Any]))
    except OverflowError:
        raise ConfigurationError("write a genesis argument of more than 64 bits as a string of digits") from None
    except (msgspec.MsgspecError, RecursionError, TypeError, UnicodeError) as error:
        raise ConfigurationError(f"the genesis arguments cannot be encoded: {error}") from None
    if len(data) > MAX_ARGUMENTS_BYTES:
        raise ConfigurationError(
            f"the genesis arguments have {len(data):,} bytes, and may have {MAX_ARGUMENTS_BYTES:,}"
        )
    return data


def decode_arguments(arguments: EncodedArguments) -> dict[str, Any]:
    """Return the arguments of a genesis by name. The keys of each table in them are sorted."""
    return {} if arguments is msgspec.UNSET else msgspec.msgpack.decode(arguments, type=dict[str, Any])
