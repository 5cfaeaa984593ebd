"""The number by which nodes recognize that their messages differ."""

import re
from typing import Final

PROTOCOL_NUMBER: Final = 2
"""The version of the messages between nodes. The default transport connects only nodes with the same number."""

ANNOUNCEMENT: Final = b"protocol %d\n" % PROTOCOL_NUMBER
"""Begins what a node says inside TLS. Its form is the same in every protocol but the first, which has none."""

_ANNOUNCEMENT: Final = re.compile(rb"protocol ([0-9]{1,9})\n")


def split_announcement(data: bytes) -> tuple[int, bytes]:
    """Return the number of the protocol that a frame of the handshake announces, and the rest of the frame."""
    found = _ANNOUNCEMENT.match(data)
    return (1, data) if found is None else (int(found[1]), data[found.end() :])


def mismatch(number: int) -> str:
    """Say how a peer's protocol differs, and what to do."""
    theirs = "1 (bftkit 0.5 or earlier)" if number == 1 else str(number)
    older = "that node" if number < PROTOCOL_NUMBER else "this node"
    return (
        f"speaks protocol {theirs}, but this node speaks protocol {PROTOCOL_NUMBER}; all nodes of a chain need the "
        f"same one, so upgrade bftkit on {older}"
    )
