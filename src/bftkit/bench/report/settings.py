"""Describe the settings and the warnings of runs, in the same words for every report."""

from collections.abc import Collection, Mapping, Sequence
from math import ceil
from typing import Any

from msgspec.structs import asdict

from bftkit.bench.load.window import ENVELOPE, batching_of
from bftkit.bench.results import Caveat, Run
from bftkit.core.quorum import FaultModel
from bftkit.plugins import engine_if_installed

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
    "generators": "{} load generators",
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
    "generators",
    "power",
    "leader_region",
)
"""The settings that give each value its own curve in a plot. Any other setting gives each its own panel."""
TOLERATES = {FaultModel.CRASH: "crashes", FaultModel.BYZANTINE: "Byzantine"}
"""The word for each fault model."""


def fault_model_of(run: Run) -> FaultModel | None:
    """Return the faults that a run's engine tolerates. If the result does not say, an installed engine does."""
    if run.fault_model is None and (engine := engine_if_installed(run.engine)) is not None:
        return engine.fault_model
    return run.fault_model


def tolerance_of(run: Run) -> str:
    """Return the faults that a run's engine tolerates in words, such as "Byzantine < 1/5", or "" if it is unknown."""
    if (model := fault_model_of(run)) is None:
        return ""
    return f"{TOLERATES[model]} < {run.fault_bound}" if run.fault_bound else TOLERATES[model]


def tolerated_by(run: Run) -> str:
    """Return those words for a cell of a table."""
    return tolerance_of(run) or "-"


def engine_of(run: Run) -> str:
    """Return a run's engine as the user types it, with its fault model."""
    return f"{run.engine} ({tolerance})" if (tolerance := tolerance_of(run)) else run.engine


def protocols_of(runs: Sequence[Run]) -> list[str]:
    """Say which protocol each engine has run, with the options that the user has set."""
    found = []
    for run in runs:
        options = f" with {words}" if (words := settings_of(run)["options"]) else ""
        if run.protocol not in ("", run.engine):
            found.append(f"{run.engine}{options} is {run.protocol}")
        elif options:
            found.append(run.engine + options)
    return [*dict.fromkeys(found)]


def machines_of(runs: Sequence[Run]) -> str:
    """Say on how many machines the validators of real runs were."""
    counts = sorted({len({*run.hosts}) or 1 for run in runs})
    return "one machine" if counts == [1] else f"{' or '.join(map(str, counts))} machines"


def hosts_of(run: Run) -> str:
    """Say which validators and load generators were on each host."""
    members: dict[str, list[str]] = {}
    for index, host in enumerate(run.hosts):
        members.setdefault(host, []).append(f"n{index}")
    for host in run.generator_hosts:
        members.setdefault(host, []).append("load")
    return ", ".join(f"{'+'.join(names)} on {host}" for host, names in members.items())


def timeouts_of(run: Run) -> str:
    """Return the timeouts that a run has fitted to its network or its machine."""
    return " ".join(f"{name}={ms}" for name, ms in run.fitted_timeouts.items())


def settings_of(run: Run | Mapping[str, Any]) -> dict[str, Any]:
    """Return the settings of a run, or of its fields, as plain values by name."""
    fields = asdict(run) if isinstance(run, Run) else run
    return {name: fields.get(name) for name in WORDS} | {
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
    """Name the curve of each run by its engine, and by the `SERIES` settings in which that engine's runs differ.

    A name also has the depth and the majority if the engines differ in them, but no setting in `along`.
    """
    unequal = {name for name in ("depth", "majority") if len({getattr(run, name) for run in runs}) > 1}
    shared = {
        engine: common_settings([run for run in runs if run.engine == engine]).keys()
        for engine in {run.engine for run in runs}
    }
    names = []
    for run in runs:
        shown = (SERIES[1:] - shared[run.engine] | unequal) - {*along}
        names.append(", ".join(filter(None, (engine_of(run), describe_settings(run, WORDS.keys() - shown)))))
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
    Caveat.NO_PROGRESS: "the chain stopped committing although no fault was active; its links, disks or CPUs may be "
    "too slow for its timeouts",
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


def _lack_common_depth(runs: Sequence[Run]) -> bool:
    depths: dict[str, set[int | None]] = {}
    for run in runs:
        depths.setdefault(run.engine, set()).add(run.depth)
    return not set.intersection(*depths.values())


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
    if _lack_common_depth(runs):
        lines.append(Alert("warning: the engines have no depth in common, so their figures do not rank them"))
    return lines
