"""A state machine whose commands hang, spin, stop their node or make its state differ."""

import logging
import os
import time
from pathlib import Path


class Troubled:
    """Counts its commands. `hang FILE`, `spin FILE` and `fail FILE` do so for as long as the file exists."""

    def __init__(self) -> None:
        self.count = 0

    def apply(self, command: bytes) -> bytes:
        verb, _, argument = command.decode().partition(" ")
        if verb == "count":
            logging.getLogger("troubled").warning("executes %s", verb, extra={"machine": self})
        while verb in ("hang", "spin", "fail") and Path(argument).exists():
            if verb == "fail":
                raise MemoryError
            time.sleep(0.01) if verb == "hang" else sum(number for number in range(100_000))
        self.count += 2 if verb == "differ" and argument == str(os.getpid()) else 1
        return b"%d" % self.count

    def snapshot(self) -> bytes:
        return b"%d" % self.count

    def restore(self, data: bytes) -> None:
        self.count = int(data)
