"""A client that offers more than a cluster can take, at a pace of its own, and counts what it is told.

``python -m tests.integration.client_flood --parent PID DIRECTORY RATE`` offers so many commands each second, in
envelopes that are due at even distances whether or not earlier ones were answered, until SIGUSR1. Then it looks whether
the state holds everything that was acknowledged, leaves no trace there, and prints one JSON object:

``offered``, ``executed``, ``refused``, ``unknown``  envelopes by what became of them
``meanwhile``             commands that were executed until SIGUSR1
``held_back``             envelopes that were not even offered, for this process itself had too many open
``longest_wait_s``        how long an envelope waited at most until it was executed, or refused
``retry_after_ms``        the shortest and the longest time after which refusals said to try again
``missing``               acknowledged envelopes that the state does not hold
``too_many``              envelopes that it holds and that nobody knows to be executed
"""

from __future__ import annotations

import itertools
import json
import signal
import sys
import time
from importlib.util import find_spec
from typing import Any

import anyio

from bftkit import Client
from bftkit.errors import OutcomeUnknown, Overloaded
from bftkit.host.platform import die_with_parent
from tests.machines import add, delete, get, result

ENOUGH = signal.SIGUSR1
COUNTER = b"flood"
ENVELOPE = 100
"""Commands that are offered together."""
PADDING = 118
"""Length of the keys of commands that change nothing."""
MOST_WAITING = 20_000
"""Envelopes without an outcome at most: beyond it this process itself is the bottleneck, and says so."""
SETTLE_S = 60.0
PATIENCE_S = 600.0
"""How long an envelope may take; every one is to have an outcome."""
SESSIONS = 4


class Flood:
    """What was offered, and what came of it."""

    def __init__(self, client: Client, rate: float) -> None:
        self._client = client
        self._rate = rate
        self._commands = [add(COUNTER, 1), *(delete(b"%0*d" % (PADDING, place)) for place in range(1, ENVELOPE))]
        self.counts = dict.fromkeys(("offered", "executed", "refused", "unknown", "held_back"), 0)
        self._pauses_ms: set[int] = set()
        self._longest_s = 0.0
        self._waiting = self._meanwhile = 0

    async def run(self) -> dict[str, Any]:
        """Offer until told to stop; return the report."""
        async with anyio.create_task_group() as tasks:
            with anyio.CancelScope() as pouring:
                tasks.start_soon(self._listen, pouring)
                start = time.monotonic()
                for number in itertools.count():
                    pause = start + number * ENVELOPE / self._rate - time.monotonic()
                    if pause > 0 or not number % 100:
                        await anyio.sleep(max(0.0, pause))
                    self.counts["offered"] += 1
                    if self._waiting >= MOST_WAITING:
                        self.counts["held_back"] += 1
                    else:
                        self._waiting += 1
                        tasks.start_soon(self._offer)
        return self.counts | await self._account()

    async def _listen(self, pouring: anyio.CancelScope) -> None:
        with anyio.open_signal_receiver(ENOUGH) as signals:
            sys.stdout.write("\n")  # until now the signal would have killed this process
            sys.stdout.flush()
            async for _ in signals:
                self._meanwhile = self.counts["executed"] * ENVELOPE
                pouring.cancel()
                return

    async def _offer(self) -> None:
        began = time.monotonic()
        try:
            await self._client.submit_many(self._commands, timeout=PATIENCE_S)
        except Overloaded as refusal:
            self.counts["refused"] += 1
            self._pauses_ms.add(round(refusal.retry_after * 1000))
        except OutcomeUnknown:
            self.counts["unknown"] += 1
        else:
            self.counts["executed"] += 1
        finally:
            self._waiting -= 1
            self._longest_s = max(self._longest_s, time.monotonic() - began)

    async def _account(self) -> dict[str, Any]:
        answer = result(await self._client.query(get(COUNTER), timeout=SETTLE_S))
        there, known = int(answer.value or 0), self.counts["executed"]
        await self._client.submit(delete(COUNTER), timeout=SETTLE_S)
        return {
            "meanwhile": self._meanwhile,
            "longest_wait_s": round(self._longest_s, 1),
            "retry_after_ms": [min(self._pauses_ms), max(self._pauses_ms)] if self._pauses_ms else None,
            "missing": max(0, known - there),
            "too_many": max(0, there - known - self.counts["unknown"]),
        }


async def flood(directory: str, rate: float) -> dict[str, Any]:
    """Offer so many commands a second to the cluster of a client's directory."""
    async with Client.open(directory, sessions=SESSIONS, open_timeout_s=SETTLE_S) as client:
        return await Flood(client, rate).run()


def main(arguments: list[str]) -> int:
    """Run the command."""
    _, parent, directory, rate = arguments
    die_with_parent(int(parent))
    report = anyio.run(flood, directory, float(rate), backend_options={"use_uvloop": find_spec("uvloop") is not None})
    sys.stdout.write(json.dumps(report) + "\n")
    return 0


if __name__ == "__main__":
    raise SystemExit(main(sys.argv[1:]))
