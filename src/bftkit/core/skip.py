"""The log entries that operators exclude from execution with the setting `node.skip`, as HEIGHT/INDEX."""

BATCH = 1 << 32
"""The index in HEIGHT/batch: the client requests or the control command at that height. No command has this index."""

READS = BATCH + 1
"""The index in HEIGHT/reads: the ordered reads of the state at that height."""

_WORDS = {BATCH: "batch", READS: "reads"}
_INDICES = {word: index for index, word in _WORDS.items()}


def parse_entry(text: str) -> tuple[int, int]:
    """Return the height and the index in a string such as "17/0" or "17/batch"; raise ValueError for another form."""
    height, _, index = text.partition("/")
    return int(height), _INDICES.get(index) or int(index)


def format_entry(height: int, index: int) -> str:
    """Return an entry as operators write it."""
    return f"{height}/{_WORDS.get(index, index)}"


def skip_advice(height: int, index: int) -> str:
    """Return the sentence that ends the error of a node which stops at this entry."""
    return (
        f'If every member stops there, add "{format_entry(height, index)}" to skip in the section [node] of every '
        "member's file, and start them again"
    )
