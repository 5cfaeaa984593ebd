"""The log entries that operators exclude from execution with the setting `node.skip`, as HEIGHT/INDEX."""

BATCH = 1 << 32
"""Sentinel index for HEIGHT/batch, which skips all client requests or the control command at that height."""

READS = BATCH + 1
"""Sentinel index for HEIGHT/reads, which skips the ordered reads of the state at that height."""

_WORDS = {BATCH: "batch", READS: "reads"}
_INDICES = {word: index for index, word in _WORDS.items()}


def parse_entry(text: str) -> tuple[int, int]:
    """Parse a string such as "17/0" or "17/batch" into a height and an index.

    Raises:
        ValueError: The string is malformed.
    """
    height, _, index = text.partition("/")
    return int(height), _INDICES.get(index) or int(index)


def format_entry(height: int, index: int) -> str:
    """Format a height and an index in the syntax of `node.skip`."""
    return f"{height}/{_WORDS.get(index, index)}"


def skip_advice(height: int, index: int) -> str:
    """Return instructions for skipping a log entry that has stopped a node."""
    return (
        f'If every member stops there, add "{format_entry(height, index)}" to skip in the section [node] of every '
        "member's file, and start them again"
    )
