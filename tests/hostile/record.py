"""Count the hostile messages of an attack, and end a step that does not end by itself."""

import signal
from collections import Counter, deque
from collections.abc import Iterator
from contextlib import contextmanager
from typing import Any

from bftkit.testing.checks.safety import Violation

STEP_CPU_S = 20.0
"""CPU time after one message from which on work counts as unbounded. A step takes milliseconds."""


class Record:
    def __init__(self) -> None:
        self.sent: Counter[tuple[str, str]] = Counter()
        """Delivered messages by route and type."""
        self.last: deque[tuple[str, Any]] = deque(maxlen=4)

    def note(self, route: str, message: Any) -> None:
        """Count a message that is about to be delivered."""
        self.sent[route, type(message).__name__] += 1
        self.last.append((route, message))
        self.begin_step()

    def begin_step(self) -> None:
        # It repeats, because each member of the cluster may begin the same work.
        signal.setitimer(signal.ITIMER_VIRTUAL, STEP_CPU_S, 1.0)

    @contextmanager
    def watching(self) -> Iterator[None]:
        """Raise Violation in a step that is too long, and add the last messages to any error."""
        interruptions: list[Violation] = []

        def interrupt(number: int, frame: Any) -> None:
            interruptions.append(Violation(f"unbounded work in {frame.f_code.co_qualname}"))
            raise interruptions[-1]

        before = signal.signal(signal.SIGVTALRM, interrupt)
        self.last.clear()
        try:
            yield
            if interruptions:  # the executor has turned it into the result of a command
                raise interruptions[0]
        except Exception as error:
            for route, message in self.last:
                error.add_note(f"after {route}: {message!r:.1500}")
            raise
        finally:
            signal.setitimer(signal.ITIMER_VIRTUAL, 0)
            signal.signal(signal.SIGVTALRM, before)
