"""The words in which a node reports a stall, and how tools recognise them in its answers."""

import re

_STALL = re.compile(r"(its disk hangs|its event loop is blocked|command (?P<place>\d{1,20}/\d{1,20}) has not returned)")


def disk_stall(seconds: float) -> str:
    """Say that a sync of the log does not end."""
    return f"its disk hangs: a sync of the log has not returned for {seconds:.0f} s"


def command_stall(height: int, index: int, seconds: float) -> str:
    """Say that the state machine does not return from a command."""
    return f"command {height}/{index} has not returned for {seconds:.0f} s"


def loop_stall(function: str, seconds: float) -> str:
    """Say that the event loop stands in another function."""
    return f"its event loop is blocked: it has stood for {seconds:.0f} s, now in {function}"


def is_stall(text: str) -> bool:
    """Return whether a text is the reason of a stall."""
    return _STALL.match(text) is not None


def stalled_command(reason: str) -> str | None:
    """Return the command that the reason of a stall names, as HEIGHT/INDEX; None if it names none."""
    match = _STALL.match(reason)
    return None if match is None else match["place"]
