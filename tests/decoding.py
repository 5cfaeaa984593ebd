"""The first check of every message: the bounds of its type."""

from typing import Any

import msgspec

from bftkit.core.ids import canonical

OUT_OF_BOUNDS = "outside the bounds of its type"


def decoding_problem(message: Any) -> str | None:
    """Return why no receiver decodes a message, or None. The product's other checks see only messages that pass."""
    try:
        msgspec.msgpack.decode(canonical(message), type=type(message))
    except (msgspec.ValidationError, OverflowError) as error:
        return f"{OUT_OF_BOUNDS}: {error}"
    return None
