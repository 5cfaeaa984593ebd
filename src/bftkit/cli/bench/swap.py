"""`bftkit bench swap`: measure how long clients wait when a cluster under load swaps its engine."""

import tempfile
from pathlib import Path
from typing import TYPE_CHECKING

import rich_click as click
from msgspec.structs import replace

from bftkit.cli.bench.options import directory_option, outstanding_option, payload_option, replicas_option
from bftkit.cli.bench.output import Output, output_options
from bftkit.cli.main import UNSAFE
from bftkit.cli.options import print_progress, refuse_options
from bftkit.cli.signals import ends_on_signals

if TYPE_CHECKING:
    from bftkit.bench.experiment.swapper import Swap


@click.command("swap")
@click.option("--from", "engine", default="pbft", show_default=True, help="The first engine.")
@click.option("--to", default="hotstuff", show_default=True, help="The engine to swap to, and back from.")
@click.option("--all-pairs", is_flag=True, help="Swap between all pairs of engines, instead of --from and --to.")
@click.option("--count", default=6, show_default=True, type=click.IntRange(1, 1000), help="Number of swaps.")
@replicas_option
@payload_option
@outstanding_option
@directory_option
@output_options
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
    output: Output,
) -> int:
    """Hot-swap the engine of a cluster back and forth under load, and report the longest pause between replies.

    Pauses are measured from 1 s before each swap to 2 s after it, so they are capped at 3,000 ms.
    """
    from bftkit.bench.engine_swaps import SwapPlan, run_swaps, through_all_pairs
    from bftkit.bench.load.environment import environment
    from bftkit.plugins import load_engine

    if all_pairs:
        refuse_options(("--from", "--to"), "does not apply with --all-pairs")
    machine = environment(directory or Path(tempfile.gettempdir()))
    route = through_all_pairs(replicas) if all_pairs else [engine, to]
    for name in route:
        load_engine(name)  # A mistyped name is reported before anything runs.
    plan = SwapPlan(route=route, count=count, replicas=replicas, payload_bytes=payload, outstanding=outstanding)
    with ends_on_signals():
        figures = run_swaps(plan, _show, directory)
    code = output.show(replace(figures, environment=machine))
    # A swap must not leave any client without a reply.
    return UNSAFE if figures.unknown else code


def _show(swap: "Swap") -> None:
    print_progress(f"{swap.before} -> {swap.record.engine}: pause {swap.record.pause_ms} ms")
