"""The hunt through the schedules of the batteries."""

import time

import msgspec

from tests.batteries.schedules.run import run_seed


class BatterySchedules(msgspec.Struct, frozen=True):
    """Consecutive seeds of `tests.batteries.schedules`."""

    engine: str = "raft"
    first: int = 0
    count: int = 100

    def describe(self) -> str:
        """Say where it looks."""
        return f"{self.engine}, batteries with wrong clocks, from seed {self.first}"

    def run(self, until: float) -> str | None:
        """Return the first violation with its seed, or None when seeds or time run out."""
        for seed in range(self.first, self.first + self.count):
            if (problem := run_seed(self.engine, seed)[0]) is not None:
                return f"seed {seed}: {problem}"
            if time.process_time() > until:
                break
        return None
