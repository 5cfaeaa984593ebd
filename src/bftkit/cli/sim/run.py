"""`bftkit sim run`: simulate one schedule per seed, on all cores of this machine or on a Dask cluster."""

from pathlib import Path
from typing import Any

import click
import msgspec

from bftkit.cli.help import Command
from bftkit.cli.main import FINE, UNSAFE
from bftkit.cli.options import emit, json_option, progress_of, whole_numbers, wrapped
from bftkit.cli.signals import ends_on_signals
from bftkit.cli.sim.options import (
    application_options,
    cluster_at,
    counts,
    dask_option,
    engine_option,
    findings_text,
    number_range,
    profile_option,
    settings_option,
)
lazy from bftkit.testing.campaign.campaign import CampaignProgress, CampaignResult, run_campaign

SHOWN_FINDINGS = 20
"""Maximum number of violations shown in text output."""

_OF_A_CLASS = "calls", "retries", "expired calls", "reads", "changes of keys", "changes of limits", "upgrades"


def _shard(_: click.Context, __: click.Parameter, value: str | None) -> tuple[int, int] | None:
    if value is None:
        return None
    part, slash, parts = value.partition("/")
    if not (slash and part.isdecimal() and parts.isdecimal() and 1 <= int(part) <= int(parts)):
        raise click.BadParameter(f"expected integers I/N with I from 1 to N, got {value!r}")
    return int(part), int(parts)


@click.command("run", cls=Command)
@engine_option
@click.option(
    "--seeds",
    metavar="A:B",
    default="0:100",
    show_default=True,
    callback=number_range,
    help="Run the seeds from A to B, excluding B. For only seed 3, write 3:4.",
)
@profile_option
@settings_option
@application_options
@click.option(
    "--validators",
    show_default="the fewest that tolerate a fault",
    callback=whole_numbers,
    help="Number of validators. Schedules cycle through a comma-separated list.",
)
@click.option("--jobs", show_default="all cores", type=click.IntRange(1, 1024), help="Number of processes.")
@dask_option
@click.option("--shard", callback=_shard, help="Run only part I of N of the seeds, given as I/N.")
@click.option(
    "--resume",
    type=click.Path(path_type=Path),
    help="Save progress to this file, and resume from it if it exists.",
)
@json_option
def run(
    *,
    engine: str,
    seeds: range,
    profile: str,
    settings: tuple[tuple[str, str], ...],
    application: str,
    genesis_arguments: dict[str, Any],
    validators: list[int],
    jobs: int | None,
    scheduler: str | None,
    shard: tuple[int, int] | None,
    resume: Path | None,
    as_json: bool,
) -> int:
    """Simulate one schedule per seed, and report all violations with commands that replay them."""
    with ends_on_signals(), cluster_at(scheduler) as cluster, progress_of("schedules") as show:

        def on_progress(progress: CampaignProgress) -> None:
            words = f"{progress.events_per_s:,.0f} events/s per core, {progress.violated:,} with violations"
            show(progress.done, progress.planned, words)

        result = run_campaign(
            seeds,
            engine=engine,
            validators=validators or None,
            profile=profile,
            settings=settings,
            application=application,
            genesis_arguments=genesis_arguments,
            executor=cluster,
            jobs=jobs or (cluster.jobs if cluster else None),
            shard=shard,
            resume=resume,
            progress=on_progress,
        )
    emit(document_of(result), _text(result), as_json=as_json)
    return FINE if result.ok else UNSAFE


def document_of(result: CampaignResult) -> dict[str, Any]:
    """Convert a simulation campaign's result to a JSON document."""
    figures = result.figures
    return {
        "engine": result.plan.engine,
        "validators": list(result.plan.validators),
        "profile": result.plan.profile,
        "options": dict(result.plan.settings),
        "application": result.plan.application,
        "seeds": list(result.seeds),
        "schedules": figures.schedules,
        "events": figures.events,
        "events_per_s": round(result.events_per_s, 1),
        "violated": figures.violated,
        "violations": msgspec.to_builtins(figures.findings),
        "faults_hit": dict(sorted(figures.faults_hit.items())),
        "behaviours_not_hit": list(result.behaviours_not_hit),
        "commits": figures.commits,
        "swaps": figures.swaps,
        "virtual_s": figures.virtual_ms // 1000,
        "counters": dict(sorted(figures.counters.items())),
        "trace_hash": figures.trace_hash,
        "cpu_s": round(figures.cpu_s, 3),
        "elapsed_s": round(result.elapsed_s, 3),
    }


def _text(result: CampaignResult) -> str:
    plan, figures = result.plan, result.figures
    sizes = " or ".join(map(str, plan.validators))
    verdict = f"{figures.violated:,} with violations" if figures.violated else "no violation"
    lines = [
        f"{figures.schedules:,} schedules of {plan.engine}, {sizes} validators, profile {plan.profile}: {verdict}",
        f"{figures.events:,} events, {result.events_per_s:,.0f} per second per core; {figures.commits:,} blocks; "
        f"{result.elapsed_s:.1f} s",
    ]
    if figures.faults_hit:
        lines.append(f"faults: {counts(figures.faults_hit)}")
    changes, syncs = (figures.counters.get(name, 0) for name in ("validator_changes", "state syncs"))
    lines.append(f"{changes:,} changes of the validators, {figures.swaps:,} hot swaps, {syncs:,} state syncs")
    if plan.application:
        lines.append(", ".join(f"{figures.counters.get(name, 0):,} {name}" for name in _OF_A_CLASS))
    # Findings are not wrapped, so that their replay commands can be copied.
    lines = wrapped(lines)
    if figures.findings:
        lines.append(findings_text(figures.findings[:SHOWN_FINDINGS]))
    if figures.violated > SHOWN_FINDINGS:
        lines.append(f"and {figures.violated - SHOWN_FINDINGS:,} more schedules; `--json` lists more of them")
    return "\n".join(lines)
