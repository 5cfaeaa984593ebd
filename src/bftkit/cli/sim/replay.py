"""`bftkit sim replay`: run one schedule again and show its events."""

from pathlib import Path
from typing import Any

import click
import msgspec

from bftkit.cli.help import Command
from bftkit.cli.main import FINE, UNSAFE
from bftkit.cli.options import EXISTING_FILE, Integer, emit, json_option, wrapped
from bftkit.cli.sim.options import case_of, case_options, counts
lazy from bftkit.testing.campaign.chart import write_chart
lazy from bftkit.testing.simulator.journal import Journal, JournalEntry
lazy from bftkit.testing.simulator.outcome import Outcome


@click.command(cls=Command)
@case_options
@click.option(
    "--decisions",
    type=EXISTING_FILE,
    help="Take the random decisions from this `sim shrink` file instead of the seed.",
)
@click.option("--trace", type=click.Path(path_type=Path), help="Write every event to this file as JSON Lines.")
@click.option("--chart", type=click.Path(path_type=Path), help="Write a chart of all messages to this HTML file.")
@click.option("--last", default=0, show_default=True, type=Integer(0), help="Number of final events to print.")
@json_option
def replay(
    seed: int,
    *,
    engine: str,
    validators: int | None,
    profile: str,
    settings: tuple[tuple[str, str], ...],
    application: str,
    genesis_arguments: dict[str, Any],
    decisions: Path | None,
    trace: Path | None,
    chart: Path | None,
    last: int,
    as_json: bool,
) -> int:
    """Replay the schedule for SEED, and print the result."""
    case = case_of(
        seed,
        engine,
        validators,
        profile,
        settings,
        decisions,
        application=application,
        genesis_arguments=genesis_arguments,
    )
    journal = Journal()
    schedule = case.schedule(journal)
    outcome, moves = schedule.finish(), schedule.world.adversary.made
    if trace is not None:
        journal.write(trace)
    if chart is not None:
        write_chart(
            chart,
            journal,
            title=f"{case.engine}, seed {case.seed}, {case.validators} validators",
            violation=outcome.violations[0] if outcome.violations else None,
            names=schedule.world.names,
        )
    document: dict[str, Any] = msgspec.to_builtins(outcome)
    document["moves"] = moves
    if as_json:  # the trace is long, and only JSON contains it
        document["trace"] = msgspec.to_builtins(journal.entries)
    emit(document, _text(outcome, moves, journal.entries[-last:] if last else []), as_json=as_json)
    return UNSAFE if outcome.violations else FINE


def _text(outcome: Outcome, moves: list[str], entries: list[JournalEntry]) -> str:
    profile = outcome.profile
    lines = [
        f"seed {outcome.seed}: {outcome.engine}, {outcome.validators} validators, profile {profile.name}; "
        f"{outcome.events:,} events in {outcome.virtual_ms:,} ms of virtual time, {outcome.commits:,} blocks, "
        f"trace {outcome.trace_hash}"
    ]
    if outcome.faults_hit:
        lines.append(f"faults: {counts(outcome.faults_hit)}")
    violations = [f"violation: {violation}" for violation in outcome.violations] or ["no violation"]
    return "\n".join([*map(line_of, entries), *wrapped(lines), *(f"move: {move}" for move in moves), *violations])


def line_of(entry: JournalEntry) -> str:
    """Format a simulator event as a line of text."""
    to = f" -> n{entry.to}" if entry.to is not None else ""
    return f"{entry.at_us / 1_000:12.3f} ms  n{entry.who}{to}  {entry.kind} {entry.what} {entry.text}".rstrip()
