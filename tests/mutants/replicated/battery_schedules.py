"""The hunt through the schedules of the batteries."""

import time

import msgspec

from tests.apps.replicated.batteries.schedules.run import run_seed


class BatterySchedules(msgspec.Struct, frozen=True):
    """Consecutive seeds of `tests.apps.replicated.batteries.schedules`."""

    count: int = 100

    def describe(self) -> str:
        """Say where it looks."""
        return "the batteries on a chain with delays, losses, outages and wrong clocks"

    def run(self, until: float) -> str | None:
        """Return the first violation with its seed, or None when seeds or time run out."""
        for seed in range(self.count):
            if (problem := run_seed(seed)[0]) is not None:
                return f"seed {seed}: {problem}"
            if time.process_time() > until:
                break
        return None
