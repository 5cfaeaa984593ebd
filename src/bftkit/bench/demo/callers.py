"""The demo's load: threads that call `Tally.add` over HTTP, and check each answer."""

import threading
import time
from collections.abc import Mapping, Sequence
from itertools import pairwise

from bftkit.apps.replicated import BlockingClient, Call
from bftkit.bench.demo.tally import Tally
from bftkit.errors import BftkitError, NotReady, OutcomeUnknown

CALLERS = 12
RETRY_S = 0.2


class Callers:
    """Each caller has one call in flight at one node, and repeats it until that node answers, even after a crash."""

    def __init__(self, clients: Sequence[BlockingClient]) -> None:
        self._has_ended = threading.Event()
        self._is_abandoned = False
        self._clients, self._threads = clients, list[threading.Thread]()
        self.answered: list[int] = [0] * CALLERS
        """The number of each caller's answered calls."""
        self.surpluses: list[list[int]] = [[0] for _ in range(CALLERS)]
        """For each caller, each new value of the chain's count minus `answered`. It stays 0 if all is well."""
        self.errors: list[str] = []
        self._last_answer, self._pause = time.monotonic(), 0.0

    def start(self) -> None:
        """Start to call, or start again after all callers have ended."""
        self._has_ended.clear()
        self._threads = [threading.Thread(target=self._run, args=(each,), daemon=True) for each in range(CALLERS)]
        for thread in self._threads:
            thread.start()

    def end(self, *, abandon: bool = False) -> None:
        """Begin no further call. With `abandon`, do not repeat those in flight either."""
        self._is_abandoned |= abandon
        self._has_ended.set()

    @property
    def in_flight(self) -> int:
        """The number of callers that are still calling."""
        return sum(thread.is_alive() for thread in self._threads)

    def take_pause_ms(self) -> int:
        """Return the longest time without any answer since the last call of this method."""
        pause, self._pause = self._pause, 0.0
        return round(pause * 1_000)

    def lost_and_repeated(self, totals: Mapping[int, int] | None) -> tuple[int, int]:
        """Compare the answers with the counts in each answer, and with the chain's last counts if those are known."""
        lost = repeated = 0
        for caller, surpluses in enumerate(self.surpluses):
            last = [] if totals is None else [totals.get(caller, 0) - self.answered[caller]]
            for before, after in pairwise([*surpluses, *last]):
                lost, repeated = lost + max(0, before - after), repeated + max(0, after - before)
        return lost, repeated

    def _run(self, caller: int) -> None:
        client = self._clients[caller % len(self._clients)]
        unknown: Call | None = None
        while not self._is_abandoned and (unknown or not self._has_ended.is_set()):
            try:
                count = client.resubmit(Tally.add, unknown) if unknown else client.call(Tally.add, caller)
            except OutcomeUnknown as error:
                unknown = error.call
            except NotReady:  # this attempt has not run
                time.sleep(RETRY_S)
            except BftkitError as error:
                self.errors.append(f"a call has failed: {error}")
                return
            else:
                unknown, now = None, time.monotonic()
                self._last_answer, self._pause = now, max(self._pause, now - self._last_answer)
                self.answered[caller] += 1
                if (surplus := count - self.answered[caller]) != self.surpluses[caller][-1]:
                    self.surpluses[caller].append(surplus)
