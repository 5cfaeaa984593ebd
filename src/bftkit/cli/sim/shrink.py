"""`bftkit sim shrink`: reduce a failing schedule to the random decisions that cause the violation."""

from pathlib import Path
from typing import Any

import click
import msgspec

from bftkit.cli.help import Command
from bftkit.cli.main import FINE
from bftkit.cli.options import Integer, emit, json_option, progress_of
from bftkit.cli.signals import ends_on_signals
from bftkit.cli.sim.options import case_of, case_options
lazy from bftkit.testing.campaign.shrink import shrink_case
lazy from bftkit.testing.simulator.journal import Journal


@click.command(cls=Command)
@case_options
@click.option("--runs", default=600, show_default=True, type=Integer(1), help="Maximum number of schedules to try.")
@click.option("--out", type=click.Path(path_type=Path), help="Output file (default: SEED.case.json).")
@json_option
def shrink(
    seed: int,
    *,
    engine: str,
    validators: int | None,
    profile: str,
    settings: tuple[tuple[str, str], ...],
    application: str,
    genesis_arguments: dict[str, Any],
    runs: int,
    out: Path | None,
    as_json: bool,
) -> int:
    """Minimize the schedule for SEED while preserving its violation."""
    case = case_of(
        seed, engine, validators, profile, settings, None, application=application, genesis_arguments=genesis_arguments
    )
    with ends_on_signals(), progress_of("runs") as show:
        shrunk = shrink_case(
            case, max_runs=runs, progress=lambda done, left: show(done, runs, f"{left:,} decisions left")
        )
    path = out or Path(f"{seed}.case.json")
    shrunk.case.write(path)
    command = f"bftkit sim replay {seed} --decisions {path}"
    small = shrunk.case
    journal = Journal()
    if as_json:
        small.run(journal)
    document = {
        **msgspec.to_builtins(small),
        "settings": msgspec.to_builtins(small.settings),
        "trace": [msgspec.to_builtins(entry) for entry in journal.entries],
        "runs": shrunk.runs,
        "decisions_before": shrunk.decisions_before,
        "file": str(path),
        "replay": command,
    }
    summary = f"{shrunk.decisions_before:,} decisions reduced to {len(small.decisions):,} in {shrunk.runs:,} runs"
    text = f"{summary}\n{small.failure([command])}"
    emit(document, text, as_json=as_json)
    return FINE
