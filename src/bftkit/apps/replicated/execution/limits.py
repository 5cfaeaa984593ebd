"""The limits on the sizes of a replicated class's calls, rows and results, and the quotas of its accounts."""

from typing import Annotated

import msgspec
from msgspec import Meta

MAX_RESULT_BYTES = 1 << 28
"""Highest value of `Limits.max_result_bytes` and `Limits.max_answer_bytes`."""


class Limits(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    """The limits of a chain, which are part of its state, because they affect the results of commands.

    All keys without an account share the quotas of one account.

    Attributes:
        max_command_bytes: Maximum size of a command or query in bytes.
        max_key_bytes: Maximum size of an encoded row key in bytes, including the table name.
        max_row_bytes: Maximum encoded size in bytes of a row or plain field.
        max_result_bytes: Maximum size of a command result in bytes.
        max_answer_bytes: Maximum size of a query answer in bytes.
        max_calls_per_block: Maximum number of one account's calls in a block. Each 16 KiB of a result count as a
            further call, and one that exceeds `max_steps` as all the calls of its caller.
        max_lane_bytes: Maximum size of the results that the state keeps for one account in an hour. One caller gets at
            most half. An account's results of up to 256 bytes do not count.
        snapshot_interval_ms: Block time between two snapshots, in milliseconds. A node has at least so long to download
            one.
        max_steps: Maximum number of steps of a command, a query, a hook or a migration. A step is an iteration of a
            loop in the application's own code, or a call of one of its functions.
    """

    max_command_bytes: Annotated[int, Meta(ge=1, le=1 << 20)] = 65_536
    max_key_bytes: Annotated[int, Meta(ge=1, le=1 << 14)] = 4_096
    max_row_bytes: Annotated[int, Meta(ge=1, le=1 << 27)] = 8_388_608
    max_result_bytes: Annotated[int, Meta(ge=1, le=MAX_RESULT_BYTES)] = 16_777_216
    max_answer_bytes: Annotated[int, Meta(ge=1, le=MAX_RESULT_BYTES)] = 16_777_216
    max_calls_per_block: Annotated[int, Meta(ge=1, le=1 << 20)] = 2_048
    max_lane_bytes: Annotated[int, Meta(ge=1 << 16, le=1 << 50)] = 1 << 30
    snapshot_interval_ms: Annotated[int, Meta(ge=1, le=1 << 40)] = 600_000
    max_steps: Annotated[int, Meta(ge=1_000, le=1 << 40)] = 2_500_000

    def __post_init__(self) -> None:
        if self.max_lane_bytes < 16 * self.max_result_bytes:  # a call's result is known only once it has run
            raise ValueError("max_lane_bytes must be at least 16 times max_result_bytes")
