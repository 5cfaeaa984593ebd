"""Rules for the limits of a group: which ones fit each other, which may be raised, and what an error says."""

import msgspec

from bftkit.core.epoch import Limits

ENVELOPE_BYTES = 256
"""The most that a client request and a batch add to a single command."""

HIGHEST: dict[str, int] = {field.name: field.type.__metadata__[0].le for field in msgspec.structs.fields(Limits)}
"""Highest values that a group may choose, as the types of `Limits` declare them."""

FIXED = {
    "checkpoint_interval": "the places of checkpoints and the windows of engines follow from it",
    "session_window": "commands that were refused for good as beyond the window could be executed after all",
    "open_batches": "the windows of engines follow from it",
}
"""Limits that no reconfiguration changes, each with the reason."""

_AROUND_BYTES = 2 << 20
"""Room in a reply for what surrounds its content, and for the proof of the longest batch."""


def excess(what: str, size: int, limits: Limits, setting: str) -> str:
    """Return the text of an error about a limit, such as for "a command", its length, and "max_command_bytes"."""
    return (
        f"{what} has {size:,} bytes, and the limit is {getattr(limits, setting):,}: "
        f"`bftkit cluster raise-limits` raises the setting {setting}"
    )


def longest_reply(limits: Limits) -> int:
    """Return a bound for the length of any message of a correct replica to a client."""
    # The proof of a row has a path through the tree for each piece of the row, and is less than twice as long.
    results, proof = limits.session_reply_bytes + limits.max_result_bytes, 2 * limits.max_row_bytes
    return max(results, proof, limits.max_answer_bytes) + _AROUND_BYTES


def limits_problems(limits: Limits) -> list[tuple[str, str]]:
    """Return the limits that are too high, or do not fit the others: for each its name and a message."""
    problems = [
        (name, f"{getattr(limits, name):,} is more than the highest possible value, {highest:,}")
        for name, highest in HIGHEST.items()
        if getattr(limits, name) > highest and name != "max_command_bytes"  # that follows from the batch, below
    ]
    batch = min(limits.max_batch_bytes, HIGHEST["max_batch_bytes"])
    if limits.max_command_bytes + ENVELOPE_BYTES > batch:
        command = f"a command of {limits.max_command_bytes:,} bytes, with {ENVELOPE_BYTES} bytes around it,"
        problems.append(("max_command_bytes", f"{command} does not fit into a batch of {batch:,} (max_batch_bytes)"))
    stored = max(limits.max_key_bytes + limits.max_row_bytes, min(limits.max_command_bytes, batch))
    for name in ("max_result_bytes", "max_answer_bytes"):
        if getattr(limits, name) < stored:
            message = (
                f"{getattr(limits, name):,} is too little to read what can be stored, {stored:,} bytes "
                "(max_key_bytes and max_row_bytes together, or max_command_bytes)"
            )
            problems.append((name, message))
    return problems


def raise_problem(old: Limits, new: Limits) -> str | None:
    """Return why a running group cannot go from one set of limits to another, or None."""
    if new == old:
        return None
    for name, before in msgspec.structs.asdict(old).items():
        after = getattr(new, name)
        if after != before and name in FIXED:
            return f"{name} cannot change from {before:,} to {after:,} in a running group: {FIXED[name]}"
        if after < before:
            return f"{name} cannot be lowered from {before:,} to {after:,}: the state and the clients may rely on it"
    return next((f"{name}: {message}" for name, message in limits_problems(new)), None)
