"""`bftkit bench ablation`: what each feature costs or gains."""

import tempfile
from pathlib import Path
from typing import Any

import rich_click as click

from bftkit.cli.bench.options import directory_option, outstanding_option, payload_option, replicas_option
from bftkit.cli.main import FINE, UNSAFE
from bftkit.cli.options import Number, emit, html_option, json_option, print_progress, table, wrapped
from bftkit.cli.signals import ends_on_signals


@click.command("ablation")
@click.option("--engine", default="pbft", show_default=True, help="The engine.")
@replicas_option
@payload_option
@outstanding_option
@click.option("--seconds", default=3.0, show_default=True, type=Number(1), help="Length of each run.")
@click.option(
    "--repeat", default=1, show_default=True, type=click.IntRange(1, 100), help="Runs per change; the median counts."
)
@click.option("--only", default="", help="Names of the changes to measure, separated by commas. By default all.")
@click.option("--list", "listing", is_flag=True, help="List all changes and measure nothing.")
@directory_option
@html_option
@json_option
def ablation(
    *,
    engine: str,
    replicas: int,
    payload: int,
    outstanding: int,
    seconds: float,
    repeat: int,
    only: str,
    listing: bool,
    directory: Path | None,
    html: Path | None,
    as_json: bool,
) -> int:
    """Measure what single features cost or gain, such as batching, signatures, TLS or fsync, by switching them off.

    Each change is measured between two runs of the unchanged cluster and compared with their mean. Only this command
    can make these changes: nodes have no configuration for them.
    """
    from bftkit.bench.ablation import chosen_changes, run_ablation
    from bftkit.bench.load.environment import environment
    from bftkit.bench.load.multi_node import process_count
    from bftkit.bench.report.pages import ablation_page
    from bftkit.bench.report.summary import is_safe
    from bftkit.bench.report.text import ablation_notes, ablation_table
    from bftkit.bench.run import RunPlan
    from bftkit.bench.variants import CHANGES

    names, left_out = chosen_changes(engine, [name.strip() for name in only.split(",") if name.strip()])
    if listing:
        changes = {name: CHANGES[name].description for name in names}
        emit(changes, table(("change", "effect"), list(changes.items())), as_json=as_json)
        return FINE
    machine = environment(directory or Path(tempfile.gettempdir()))
    plan = RunPlan(
        engine=engine,
        replicas=replicas,
        payload_bytes=payload,
        submit="batch",
        outstanding=outstanding,
        rate=None,
        seconds=seconds,
        processes=process_count(replicas),
    )
    print_progress(f"{engine}, {replicas} replicas in {plan.processes} processes: {2 * len(names) * repeat + 1} runs")
    with ends_on_signals():
        figures = run_ablation(plan, names, repeat, print_progress, directory)
    document: dict[str, Any] = {
        "mode": "clients",
        "engine": engine,
        "replicas": replicas,
        "processes": plan.processes,
        "payload_bytes": payload,
        "outstanding": outstanding,
        "seconds": seconds,
        "repeats": repeat,
        **figures,
        "left_out": left_out,
        "environment": machine,
    }
    notes = [*ablation_notes(figures), *(f"left out: {each['name']}: {each['reason']}" for each in left_out)]
    explanation = "`bftkit bench ablation --list` explains each change"
    emit(document, "\n".join([table(*ablation_table(figures)), *wrapped([*notes, explanation])]), as_json=as_json)
    if html is not None:
        html.write_text(ablation_page(document), encoding="utf-8")
    return FINE if all(map(is_safe, [figures["default"], *figures["changes"]])) else UNSAFE
