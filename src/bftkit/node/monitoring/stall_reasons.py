"""Messages that describe why a node is stalled."""


def disk_stall(seconds: float) -> str:
    """Describe a log sync that has not returned."""
    return f"its disk hangs: a sync of the log has not returned for {seconds:.0f} s"


def command_stall(height: int, index: int, seconds: float) -> str:
    """Describe a command that has not returned."""
    return f"command {height}/{index} has not returned for {seconds:.0f} s"


def loop_stall(function: str, seconds: float) -> str:
    """Describe an event loop that is blocked in `function`."""
    return f"its event loop is blocked: no progress for {seconds:.0f} s, now in {function}"
