"""Describe the settings and the warnings of runs, in the same words for every report."""

from collections.abc import Collection, Mapping, Sequence
from typing import Any

from msgspec.structs import asdict

from bftkit.bench.load.window import ENVELOPE
from bftkit.bench.results import Caveat, Run, title_of

WORDS = {
    "mode": "{}",
    "engine": "{}",
    "options": "{}",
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

SERIES = ("engine", "options", "limits", "block_size", "workers", "power", "leader_region")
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
    defaults = {"mode": "real", "envelope": ENVELOPE, "fsync": True}
    shown = (
        name for name, value in settings.items() if name not in without and value not in (None, defaults.get(name))
    )
    return ", ".join(WORDS[name].format(settings[name]) for name in shown)


def labels_of(runs: Sequence[Run | Mapping[str, Any]], without: Collection[str] = ()) -> list[str]:
    """Label each run with the settings that distinguish it from the other runs, omitting those in `without`."""
    silent = {*without, *common_settings(runs).keys() - {"engine"}, "fsync"}
    return [describe_settings(settings_of(run), silent) for run in runs]


def series_of(runs: Sequence[Run]) -> list[str]:
    """Name the curve of each run by its protocol, and by the `SERIES` settings in which that protocol's runs differ."""
    protocols = [run.protocol or run.engine for run in runs]
    shared = {
        name: common_settings([run for run, own in zip(runs, protocols, strict=True) if own == name]).keys()
        for name in protocols
    }
    names = []
    for run, protocol in zip(runs, protocols, strict=True):
        shown = SERIES[1:] - shared[protocol]
        names.append(", ".join(filter(None, (protocol, describe_settings(run, WORDS.keys() - shown)))))
    return names


MAX_NAMED = 3
"""The maximum number of affected runs that a warning names."""
SENTENCES = {
    Caveat.BUSY_MACHINE: "busy machine: other work took up to {:.0%} of the CPU time",
    Caveat.SATURATED_GENERATOR: "the load generator could not keep up, so the validators may be faster",
    Caveat.CAPPED: "calls waited for the cap on those in flight, so the validators may be faster",
    Caveat.UNANSWERED: "calls were still waiting at the end, so latencies are lower bounds",
    Caveat.STALLED: "replies had not resumed when the run ended, so the pause is a lower bound",
    Caveat.LATE_RELAY: "the machine was too busy to keep the links' delays: one message in 100 was over 10 ms late",
    Caveat.UNSUCCESSFUL: "the figures include calls that were rejected or failed, which may cost less than others",
}


class Alert(str):
    """A paragraph that an HTML report highlights."""

    __slots__ = ()


def warnings_of(runs: Sequence[Run]) -> list[str]:
    """Return one line for each kind of warning, with the affected runs unless all are affected."""
    lines: list[str] = []
    share = max((each.other_cpu_share or 0 for each in runs), default=0)
    for caveat, sentence in SENTENCES.items():
        if not (affected := [at for at, each in enumerate(runs) if caveat in each.warnings]):
            continue
        if len(affected) == len(runs):
            where = ""
        elif len(affected) <= MAX_NAMED:
            where = f" ({'; '.join(dict.fromkeys(labels_of(runs)[at] for at in affected))})"
        else:
            where = f" ({len(affected)} of {len(runs)} runs)"
        lines.append(Alert(f"warning: {sentence.format(share)}{where}"))
    return lines
