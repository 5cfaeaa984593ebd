"""The short report of `bench run` without options, which compares the engines."""

from collections.abc import Sequence

from bftkit.bench.report.figures import CPU, P50, THROUGHPUT
from bftkit.bench.report.layout import Block, ReportTable, notes_of, number, summary_of
from bftkit.bench.report.settings import warnings_of
from bftkit.bench.results import Run, Runs
from bftkit.core.quorum import FaultModel
from bftkit.plugins import load_engine


def overview_table(runs: Sequence[Run]) -> ReportTable:
    """Return what each engine tolerates, and what it costs."""
    rows = [
        (
            run.engine,
            "crashes" if load_engine(run.engine).fault_model is FaultModel.CRASH else "Byzantine",
            number(THROUGHPUT.of(run), 0),
            number(P50.of(run)),
            number((cpu_ms := CPU.of(run)) and 1000 * cpu_ms),
            number(run.messages_per_block),
        )
        for run in runs
    ]
    return ReportTable(("engine", "faults", "payloads/s", "median ms", "CPU µs/payload", "messages/block"), rows)


def overview_of(result: Runs) -> list[Block]:
    """Return that table, with all warnings and notes. A result that is not safe gets its whole summary."""
    *summary, settings = summary_of(result)
    opening = [overview_table(result.runs), *warnings_of(result.runs)] if result.is_safe else summary
    engines = ",".join(run.engine for run in result.runs)
    hint = f"for other settings and more figures, start with --engine {engines}"
    return [*opening, settings, *notes_of(result), hint]
