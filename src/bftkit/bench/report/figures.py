"""The figures that describe a run, with unit, meaning, and which direction is better."""

from collections.abc import Mapping
from typing import Any, Literal

import msgspec


class Figure(msgspec.Struct, frozen=True):
    """One number that describes a run."""

    key: str
    """Its path in an entry of `runs`; a dot leads into an object."""
    name: str
    unit: str
    better: Literal["more", "less"] | None
    """None if neither is: the figure only explains others, and comparisons do not judge it."""
    meaning: str
    digits: int = 1
    """Decimal places shown."""

    def of(self, run: Mapping[str, Any]) -> float | None:
        """Return the figure of a run, or None if it is unknown."""
        found: Any = run
        for part in self.key.split("."):
            found = found.get(part) if found is not None else None
        return None if found is None else float(found)

    def text(self, value: float | None) -> str:
        """Return a value for people, without its unit."""
        return "-" if value is None else f"{value:,.{self.digits}f}"


THROUGHPUT = Figure(
    "throughput_tx_s",
    "throughput",
    "commands/s",
    "more",
    "Commands per second whose result was confirmed to the client by enough replicas, after a warm-up.",
    digits=0,
)
LATENCIES = (
    Figure(
        "latency_ms.p50",
        "median latency",
        "ms",
        "less",
        "Half of the commands were confirmed within this time. With `--rate` it is measured from the time at which a "
        "command was due, so a pause counts for every command that it delayed.",
        digits=2,
    ),
    Figure("latency_ms.p99", "p99 latency", "ms", "less", "99 of 100 commands took no longer.", digits=2),
    Figure("latency_ms.p999", "p99.9 latency", "ms", "less", "999 of 1,000 commands took no longer.", digits=2),
    Figure(
        "latency_ms.max",
        "longest latency",
        "ms",
        None,
        "The slowest command. It depends on a single event, so comparisons do not judge it.",
        digits=2,
    ),
)
COSTS = (
    Figure(
        "cpu_s_per_1000_tx",
        "CPU time",
        "s per 1,000 commands",
        "less",
        "Processor time of all replicas together for 1,000 commands. It includes the load generator only if that runs "
        "in the same process.",
        digits=4,
    ),
    Figure(
        "commands_per_block",
        "commands",
        "per block",
        None,
        "Commands decided at once. Blocks grow with the number of commands in flight.",
        digits=0,
    ),
    Figure("messages_per_block", "messages", "per block", None, "Messages sent for a block by all replicas together."),
    Figure("signatures_per_block", "signatures", "per block", None, "Signatures made for a block by all replicas."),
    Figure(
        "fsyncs_per_block",
        "syncs",
        "per block",
        None,
        "Disk syncs for a block by all replicas together. One sync may serve several blocks.",
    ),
)
LIMITS = (
    Figure(
        "limit_tx_s",
        "limit of the machine",
        "commands/s",
        None,
        "How many such commands one process can send to the others in large batches and have hashed there, without "
        "consensus, keys or disks. Measured just before the run.",
        digits=0,
    ),
    Figure("share_of_limit", "share of that limit", "of 1", "more", "Throughput divided by that limit.", digits=2),
)
FIGURES = (THROUGHPUT, *LATENCIES, *COSTS, *LIMITS)
