"""The words in which a node reports a stall."""


def disk_stall(seconds: float) -> str:
    """Say that a sync of the log does not end."""
    return f"its disk hangs: a sync of the log has not returned for {seconds:.0f} s"


def command_stall(height: int, index: int, seconds: float) -> str:
    """Say that the state machine does not return from a command."""
    return f"command {height}/{index} has not returned for {seconds:.0f} s"


def loop_stall(function: str, seconds: float) -> str:
    """Say that the event loop stands in another function."""
    return f"its event loop is blocked: it has stood for {seconds:.0f} s, now in {function}"
