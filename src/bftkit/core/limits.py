"""Validate a group's limits and changes to them, and format errors about exceeded limits."""

import msgspec

from bftkit.core.epoch import Limits

ENVELOPE_BYTES = 256
"""Maximum overhead that the request and batch encodings add to a single command."""

HIGHEST: dict[str, int] = {field.name: field.type.__metadata__[0].le for field in msgspec.structs.fields(Limits)}
"""The maximum value of each limit, taken from the field types of `Limits`."""

FIXED = {
    "checkpoint_interval": "checkpoint positions and engine windows depend on it",
    "session_window": "commands that were permanently refused as outside the window could then be executed",
    "open_batches": "engine windows depend on it",
}
"""Limits that cannot be reconfigured, mapped to the reason."""

RAISE_COMMAND = "`bftkit cluster raise-limits`"
"""The remedy that `excess` names, which applies only to a running cluster."""

_REPLY_OVERHEAD_BYTES = 2 << 20
"""Allowance in a reply for encoding overhead and for the proof of a maximum-size batch."""

_PATH_KEYS = 12 * 32
"""Number of keys in twelve full levels of the state's tree, which a backup chunk or a proof of absence may include."""


def excess(what: str, size: int, limits: Limits, setting: str) -> str:
    """Format the error message for a value that exceeds a size limit.

    Args:
        what: A description of the value, such as "a command".
        size: The value's size in bytes.
        limits: The group's limits.
        setting: The name of the exceeded limit.
    """
    return (
        f"{what} has {size:,} bytes, and the limit is {getattr(limits, setting):,}: "
        f"{RAISE_COMMAND} raises the setting {setting}"
    )


def longest_reply(limits: Limits) -> int:
    """Return an upper bound on the size of any message that a correct replica sends to a client, in bytes."""
    # A row proof contains a tree path for each piece of the row, and is less than twice the size of the row.
    results, proof = limits.session_reply_bytes + limits.max_result_bytes, 2 * limits.max_row_bytes
    return max(results, proof, _PATH_KEYS * limits.max_key_bytes, limits.max_answer_bytes) + _REPLY_OVERHEAD_BYTES


def limits_problems(limits: Limits) -> list[tuple[str, str]]:
    """Return the name and an error message for each limit that is too high or inconsistent with the others."""
    problems = [
        (name, f"{getattr(limits, name):,} exceeds the maximum of {highest:,}")
        for name, highest in HIGHEST.items()
        if getattr(limits, name) > highest and name != "max_command_bytes"  # checked against the batch size below
    ]
    batch = min(limits.max_batch_bytes, HIGHEST["max_batch_bytes"])
    if limits.max_command_bytes + ENVELOPE_BYTES > batch:
        command = f"a command of {limits.max_command_bytes:,} bytes, plus {ENVELOPE_BYTES} bytes of overhead,"
        problems.append(("max_command_bytes", f"{command} does not fit into a batch of {batch:,} (max_batch_bytes)"))
    stored = max(limits.max_key_bytes + limits.max_row_bytes, min(limits.max_command_bytes, batch))
    for name in ("max_result_bytes", "max_answer_bytes"):
        if getattr(limits, name) < stored:
            message = (
                f"{getattr(limits, name):,} is too small to return the largest storable value of {stored:,} bytes "
                "(max_key_bytes and max_row_bytes together, or max_command_bytes)"
            )
            problems.append((name, message))
    return problems


def raise_problem(old: Limits, new: Limits) -> str | None:
    """Return why a running group cannot change its limits from `old` to `new`, or None if it can."""
    if new == old:
        return None
    for name, before in msgspec.structs.asdict(old).items():
        after = getattr(new, name)
        if after != before and name in FIXED:
            return f"{name} cannot change from {before:,} to {after:,} in a running group: {FIXED[name]}"
        if after < before:
            return f"{name} cannot be lowered from {before:,} to {after:,}: the state and the clients may rely on it"
    return next((f"{name}: {message}" for name, message in limits_problems(new)), None)
