"""Describe the settings and the warnings of runs, in the same words for every report."""

from collections.abc import Collection, Mapping, Sequence
from math import ceil
from typing import Any

from msgspec.structs import asdict

from bftkit.bench.load.window import ENVELOPE, batching_of
from bftkit.bench.results import Caveat, Run, title_of

WORDS = {
    "mode": "{}",
    "engine": "{}",
    "options": "{}",
    "depth": "depth {}",
    "term_ms": "terms of {:,} ms",
    "majority": "majority",
    "limits": "{}",
    "block_size": "blocks of {:,} bytes",
    "workers": "{} workers",
    "power": "power {}",
    "leader_region": "leader in {}",
    "validators": "{} validators",
    "workload": "{}",
    "payload_bytes": "{:,} bytes",
    "outstanding": "{:,} outstanding",
    "rate": "{:,g} payloads/s offered",
    "seconds": "{:g} s",
    "envelope": "{:,} in a call",
    "network": "{}",
    "faults": "{}",
    "fsync": "no syncs",
}
"""The display format of each setting."""
LOADS = ("outstanding", "rate")
"""The names of the benchmark settings that determine the offered load."""

SERIES = (
    "engine",
    "options",
    "depth",
    "term_ms",
    "majority",
    "limits",
    "block_size",
    "workers",
    "power",
    "leader_region",
)
"""The settings that give each value its own curve in a plot. Any other setting gives each its own panel."""


def settings_of(run: Run | Mapping[str, Any]) -> dict[str, Any]:
    """Return the settings of a run, or of its fields, as plain values by name."""
    fields = asdict(run) if isinstance(run, Run) else run
    return {name: fields.get(name) for name in WORDS} | {
        "engine": title_of(fields["engine"], fields["protocol"]),
        "faults": " ".join(fields["faults"]) or None,
        **{
            name: " ".join(f"{key}={value}" for key, value in fields[name].items()) or None
            for name in ("options", "limits")
        },
    }


def common_settings(runs: Sequence[Run | Mapping[str, Any]]) -> dict[str, Any]:
    """Return the settings that all runs share."""
    first, *others = map(settings_of, runs)
    return {name: value for name, value in first.items() if all(other[name] == value for other in others)}


def describe_settings(run: Run | Mapping[str, Any], without: Collection[str] = ()) -> str:
    """Describe a run's settings, omitting defaults, unset values and the settings in `without`."""
    settings = settings_of(run) if isinstance(run, Run) else run
    defaults = {"mode": "real", "envelope": ENVELOPE, "fsync": True, "majority": False}
    shown = (
        name for name, value in settings.items() if name not in without and value not in (None, defaults.get(name))
    )
    return ", ".join(WORDS[name].format(settings[name]) for name in shown)


def labels_of(runs: Sequence[Run | Mapping[str, Any]], without: Collection[str] = ()) -> list[str]:
    """Label each run with the settings that distinguish it from the other runs, omitting those in `without`."""
    silent = {*without, *common_settings(runs).keys() - {"engine"}, "fsync"}
    return [describe_settings(settings_of(run), silent) for run in runs]


def series_of(runs: Sequence[Run], along: Collection[str] = ()) -> list[str]:
    """Name the curve of each run by its protocol, and by the `SERIES` settings in which that protocol's runs differ.

    A name also has the depth and the majority if the protocols differ in them, but no setting in `along`.
    """
    unequal = {name for name in ("depth", "majority") if len({getattr(run, name) for run in runs}) > 1}
    protocols = [run.protocol or run.engine for run in runs]
    shared = {
        name: common_settings([run for run, own in zip(runs, protocols, strict=True) if own == name]).keys()
        for name in protocols
    }
    names = []
    for run, protocol in zip(runs, protocols, strict=True):
        shown = (SERIES[1:] - shared[protocol] | unequal) - {*along}
        names.append(", ".join(filter(None, (protocol, describe_settings(run, WORDS.keys() - shown)))))
    return names


def call_size(run: Run) -> int:
    """Return the number of payloads in each call of a run."""
    return batching_of(run.envelope or 1, run.payload_bytes or 1, run.outstanding).payloads_per_call


def call_interval_ms(run: Run) -> float:
    """Return the time between the calls of an open loop, or 0 for a closed loop."""
    return 1000 * call_size(run) / run.rate if run.rate else 0


MAX_NAMED = 3
"""The maximum number of affected runs that a warning names."""
SENTENCES = {
    Caveat.BUSY_MACHINE: "busy machine: other work took up to {busy:.0%} of the CPU time",
    Caveat.SATURATED_GENERATOR: "the load generator could not keep up, so the validators may be faster",
    Caveat.CAPPED: "calls waited for the cap on those in flight, so the validators may be faster",
    Caveat.UNANSWERED: "calls were still waiting at the end, so latencies are lower bounds",
    Caveat.STALLED: "replies had not resumed when the run ended, so the pause is a lower bound",
    Caveat.LATE_RELAY: "the machine was too busy to keep the links' delays: one message in 100 was over 10 ms late",
    Caveat.UNSUCCESSFUL: "the figures include calls that were rejected or failed, which may cost less than others",
    Caveat.BURSTS: "replies arrived in bursts, so throughput may be off by {error}%; increase --seconds",
    Caveat.TOO_SHORT: "no reply arrived during the measurement; increase --seconds",
    Caveat.FEW_CALLS: "a call was due only every {interval:,.0f} ms, so pauses and timelines are no more precise than "
    "that; use a smaller --envelope or a higher --rate",
}


class Alert(str):
    """A paragraph that an HTML report highlights."""

    __slots__ = ()


def warnings_of(runs: Sequence[Run]) -> list[str]:
    """Return one line for each kind of warning, with the affected runs unless all are affected."""
    lines: list[str] = []
    worst = {
        "busy": max(each.other_cpu_share or 0 for each in runs),
        "error": ceil(100 * max(each.throughput_error or 0 for each in runs)),
        "interval": max(map(call_interval_ms, runs)),
    }
    for caveat, sentence in SENTENCES.items():
        if not (affected := [at for at, each in enumerate(runs) if caveat in each.warnings]):
            continue
        if len(affected) == len(runs):
            where = ""
        elif len(affected) <= MAX_NAMED:
            where = f" ({'; '.join(dict.fromkeys(labels_of(runs)[at] for at in affected))})"
        else:
            where = f" ({len(affected)} of {len(runs)} runs)"
        lines.append(Alert(f"warning: {sentence.format(**worst)}{where}"))
    return lines
