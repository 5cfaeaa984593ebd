"""The figures of a benchmark run, computed from what the load generator reports."""

from bisect import bisect_right
from collections.abc import Callable, Sequence
from operator import itemgetter
from typing import Any

import msgspec

from bftkit.bench.load.verdict import joint_verdict
from bftkit.bench.report.statistics import spread_of

MILLISECONDS = 1000


def run_figures(
    plan: dict[str, Any], events: dict[str, dict[str, Any]], *, tls: bool, fsync: bool | None
) -> dict[str, Any]:
    """Return one entry of `runs`. `events` are the load generator's, by name. Unknown figures are None."""
    measured, done = events["measured"], events["done"]
    verdict = done["verdict"]
    commands = measured["commands"]
    cpu_s = measured["cpu_s"]
    return {
        **plan,
        "throughput_tx_s": measured["throughput_tx_s"],
        "latency_ms": latency_of(measured),
        "committed": done["acknowledged"],
        "lost": verdict["lost"],
        "duplicated": verdict["duplicated"],
        "equal_state": verdict["equal_state"],
        "unknown": verdict["unknown"],
        **({"verdicts": [_without_agreeing(each) for each in done["verdicts"]]} if plan.get("groups", 1) > 1 else {}),
        "cpu_s_per_1000_tx": cpu_s / commands * 1000 if cpu_s is not None and commands else None,
        **_per_block(measured["before"], measured["after"]),
        "generator_cpu_share": measured["generator_cpu_share"],
        "measured_s": measured["seconds"],
        "tls": tls,
        "fsync": fsync,
        "signature_scheme": "ed25519",
        "limit_tx_s": None,
        "share_of_limit": None,
    }


def _without_agreeing(verdict: dict[str, Any]) -> dict[str, Any]:
    return {name: value for name, value in verdict.items() if name != "agreeing"}


def share_of(limit_tx_s: float, throughput_tx_s: float) -> dict[str, float]:
    """Return how near a run came to what the machine can do, see `bftkit.bench.network_limit`."""
    return {"limit_tx_s": limit_tx_s, "share_of_limit": throughput_tx_s / limit_tx_s}


def latency_of(summary: dict[str, Any]) -> dict[str, float | None]:
    """Return the latency quantiles in milliseconds of one of the load generator's events."""
    return {name: summary[name] for name in ("p50", "p99", "p999", "max")}


def _per_block(before: Sequence[dict[str, Any]], after: Sequence[dict[str, Any]]) -> dict[str, float | None]:
    """Return what a block costs the whole group, from the replicas' counters before and after the measurement."""

    def growth(name: str) -> list[int] | None:
        if [each.get("id") for each in before] != [each.get("id") for each in after]:
            return None  # the members have changed
        pairs = [
            (early.get("counters", {}).get(name), late.get("counters", {}).get(name))
            for early, late in zip(before, after, strict=True)
        ]
        known = [late - early for early, late in pairs if early is not None and late is not None]
        return known if len(known) == len(pairs) and known else None

    def of_groups(counts: list[int]) -> int:
        """Add up the highest count of each group: slow replicas may have committed less in the same time."""
        return sum(dict(sorted(zip((each.get("client", 0) for each in after), counts, strict=False))).values())

    blocks = of_groups(growth("blocks") or [])

    def per_block(name: str, combine: Any) -> float | None:
        counts = growth(name)
        return combine(counts) / blocks if counts is not None and blocks else None

    return {
        "messages_per_block": per_block("messages_sent", sum),
        "signatures_per_block": per_block("signatures", sum),
        "fsyncs_per_block": per_block("fsyncs", sum),
        # Every replica executes the same commands.
        "commands_per_block": per_block("commands", of_groups),
    }


def median_run(
    repeats: Sequence[dict[str, Any]], of: Callable[[dict[str, Any]], float] = itemgetter("throughput_tx_s")
) -> dict[str, Any]:
    """Return the repeat with the median throughput, or with the median of another figure, and the spread of all.

    Lost, duplicated and unknown commands are summed over all repeats, so that the median hides no violation.
    """
    middle = dict(sorted(repeats, key=of)[(len(repeats) - 1) // 2])
    throughputs = [run["throughput_tx_s"] for run in repeats]
    middle |= joint_verdict(repeats)
    if "verdicts" in middle:
        by_group = zip(*(run["verdicts"] for run in repeats), strict=True)
        middle["verdicts"] = [each[0] | joint_verdict(each) for each in by_group]
    middle["repeats"] = len(repeats)
    middle["throughput_spread_tx_s"] = [min(throughputs), max(throughputs)]
    middle["spread"] = msgspec.to_builtins(spread_of(repeats))
    return middle


def is_safe(run: dict[str, Any]) -> bool:
    """Return whether no command was lost or executed twice and all replicas had the same state, as far as known.

    Commands of unknown outcome violate nothing: no client was told that they were executed.
    """
    return not run["lost"] and not run["duplicated"] and run["equal_state"] is not False


def is_too_short(run: dict[str, Any]) -> bool:
    """Return whether replies took longer than the measurement: its throughput then depends on when it started."""
    median = run["latency_ms"]["p50"]
    return median is None or median > run["measured_s"] * MILLISECONDS


def acknowledged_after(replies_ms: Sequence[int], acknowledged_by: Sequence[int], event_ms: int) -> int:
    """Return how many commands got their reply after the millisecond of an event."""
    before = bisect_right(replies_ms, event_ms)
    total = acknowledged_by[-1] if acknowledged_by else 0
    return total - (acknowledged_by[before - 1] if before else 0)


def all_use_tls(status: Sequence[dict[str, Any]]) -> bool:
    """Return whether every replica replied and reports connections over TLS."""
    return bool(status) and all(replica.get("tls") is True for replica in status)


def all_synced(before: Sequence[dict[str, Any]], after: Sequence[dict[str, Any]]) -> bool:
    """Return whether the sync counter of every replica grew between two status requests.

    A counter that is smaller than before belongs to a replica that was restarted.
    """

    def count(status: dict[str, Any]) -> int:
        found = status.get("counters", {}).get("fsyncs", 0)
        return found if isinstance(found, int) else 0

    pairs = [(count(early), count(late)) for early, late in zip(before, after, strict=True)]
    return bool(pairs) and all(late > early or 0 < late < early for early, late in pairs)
