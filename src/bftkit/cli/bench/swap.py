"""`bftkit bench swap`: how long clients wait when a cluster under load swaps its engine."""

import tempfile
from pathlib import Path
from typing import TYPE_CHECKING, Any

import rich_click as click

from bftkit.cli.bench.options import directory_option, outstanding_option, payload_option, replicas_option
from bftkit.cli.main import FINE, UNSAFE
from bftkit.cli.options import emit, html_option, json_option, print_progress, table, wrapped
from bftkit.cli.signals import ends_on_signals

if TYPE_CHECKING:
    from bftkit.bench.engine_swaps import Swap


@click.command("swap")
@click.option("--from", "engine", default="pbft", show_default=True, help="The first engine.")
@click.option("--to", default="hotstuff", show_default=True, help="The engine to swap to, and back from.")
@click.option("--all-pairs", is_flag=True, help="Swap from each engine to each engine, and ignore --from and --to.")
@click.option("--count", default=5, show_default=True, type=click.IntRange(1, 1000), help="Number of swaps.")
@replicas_option
@payload_option
@outstanding_option
@directory_option
@html_option
@json_option
def swap(
    *,
    engine: str,
    to: str,
    all_pairs: bool,
    count: int,
    replicas: int,
    payload: int,
    outstanding: int,
    directory: Path | None,
    html: Path | None,
    as_json: bool,
) -> int:
    """Swap the engine of a cluster under load, back and forth, and report the longest pause between replies.

    It is searched from 1 s before each swap to 2 s after it, so a longer pause counts as 3,000 ms.
    """
    from bftkit.bench.engine_swaps import SwapPlan, run_swaps, through_all_pairs
    from bftkit.bench.load.environment import environment
    from bftkit.bench.report.pages import swaps_page
    from bftkit.bench.report.summary import is_safe
    from bftkit.plugins import load_engine

    machine = environment(directory or Path(tempfile.gettempdir()))
    route = through_all_pairs(replicas) if all_pairs else [engine, to]
    for name in route:
        load_engine(name)  # A mistyped name is reported before anything runs.
    plan = SwapPlan(route=route, count=count, replicas=replicas, payload_bytes=payload, outstanding=outstanding)
    with ends_on_signals():
        figures = run_swaps(plan, _show, directory)
    document = {**figures, "environment": machine}
    emit(document, _text(figures), as_json=as_json)
    if html is not None:
        html.write_text(swaps_page(document), encoding="utf-8")
    # A swap must not leave any client without a reply.
    return FINE if is_safe(figures) and not figures["unknown"] else UNSAFE


def _show(swap: "Swap") -> None:
    print_progress(f"{swap.before} -> {swap.record.engine}: pause {swap.record.pause_ms} ms")


def _text(figures: dict[str, Any]) -> str:
    from bftkit.bench.report.text import phases_table

    gaps = figures["commit_gap_ms"]
    between = f"between {figures['from']} and {figures['to']}"
    if figures["pairs"] > 2:
        between = f"with {figures['pairs']} pairs of engines"
    lines = [
        f"{figures['swaps']} swaps {between}, {figures['replicas']} replicas",
        f"longest pause around each swap: p50 {gaps['p50']} ms, p99 {gaps['p99']} ms, max {gaps['max']} ms",
        f"median latency {figures['median_commit_latency_ms']:.1f} ms, {figures['throughput_tx_s']:,.0f} commands per "
        "second",
        f"{figures['committed']:,} commands committed, {figures['lost']:,} lost, {figures['duplicated']:,} duplicated, "
        f"{figures['unknown']:,} of unknown outcome, states {'equal' if figures['equal_state'] else 'DIFFER'}",
    ]
    columns, rows = phases_table(figures["each"])
    return "\n".join([*wrapped(lines), table(columns, rows)] if rows else wrapped(lines))
