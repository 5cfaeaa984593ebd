"""The limits on the sizes of a replicated class's calls, rows and results."""

from typing import Annotated

import msgspec
from msgspec import Meta

MAX_RESULT_BYTES = 1 << 28
"""Highest value of `Limits.max_result_bytes` and `Limits.max_answer_bytes`."""


class Limits(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    """Size limits that must be identical on all nodes, because they affect the results of commands."""

    max_command_bytes: Annotated[int, Meta(ge=1, le=1 << 20)] = 65_536
    """Maximum size of a command or query in bytes."""
    max_key_bytes: Annotated[int, Meta(ge=1, le=1 << 14)] = 4_096
    """Maximum size of an encoded row key in bytes, including the table name."""
    max_row_bytes: Annotated[int, Meta(ge=1, le=1 << 27)] = 8_388_608
    """Maximum encoded size in bytes of a row or plain field."""
    max_result_bytes: Annotated[int, Meta(ge=1, le=MAX_RESULT_BYTES)] = 16_777_216
    """Maximum size of a command result in bytes."""
    max_answer_bytes: Annotated[int, Meta(ge=1, le=MAX_RESULT_BYTES)] = 16_777_216
    """Maximum size of a query answer in bytes."""
