"""The checks that keep an import from losing data, and the generations that keep numbers from repeating."""

from collections.abc import Awaitable, Callable
from inspect import unwrap
from pathlib import Path
from tempfile import TemporaryDirectory

import anyio

from tests.apps.replicated.export import test_files
from tests.apps.replicated.export.test_importer import test_a_bad_file_is_refused_with_its_line_number as refuses
from tests.mutants.runner import DirectCheck, Mutant, fails, rewriting


def _fails_in_a_directory(test: Callable[[Path], Awaitable[None]]) -> tuple[DirectCheck]:
    def run() -> None:
        with TemporaryDirectory() as directory:
            anyio.run(test, Path(directory))

    run.__name__ = test.__name__
    return fails(run)


def _mutant(name: str, breaks: str, target: str, old: str, new: str, hunts: tuple[DirectCheck]) -> Mutant:
    return Mutant(name, breaks, f"bftkit.apps.replicated.{target}", lambda it: rewriting(old, new)(unwrap(it)), hunts)


_NUMBERS = _fails_in_a_directory(test_files.test_numbers_rise_with_each_generation)

MUTANTS = (
    _mutant(
        "import: a truncated export is accepted",
        "A chain starts only from a complete file.",
        "export.files:_Reader.lines",
        "if not isinstance(line, EndLine) or",
        "if not isinstance(line := EndLine(True), EndLine) or",
        fails(refuses, "truncated"),
    ),
    _mutant(
        "import: lines that a filter dropped go unnoticed",
        "A chain starts only from a complete file.",
        "export.files:_Reader.lines",
        "line.lines not in (None, count)",
        "False",
        fails(refuses, "lost line"),
    ),
    _mutant(
        "import: a second line overwrites a row",
        "An import drops no line.",
        "export.importer:RowImporter._add_row",
        "state.rows.get(row) is not None",
        "False",
        fails(refuses, "duplicate key"),
    ),
    _mutant(
        "generations: heights are reused",
        "An imported state starts above every height of the exported chain.",
        "export.files:read_export",
        "header.generation * GENERATION_SPAN",
        "0",
        _NUMBERS,
    ),
    _mutant(
        "generations: an export keeps its generation",
        "An import starts a later generation.",
        "export.files:write_export",
        "generation_of(last.height) + 1",
        "generation_of(last.height)",
        _NUMBERS,
    ),
    _mutant(
        "generations: new jobs are sorted by the time of their push",
        "Jobs that were never delivered stay in order, also after a reset of the time.",
        "batteries.queue:Queue._next_ready",
        "earliest is None or earliest.deliveries",
        "True",
        _fails_in_a_directory(test_files.test_leases_and_jobs_work_after_a_reset_of_the_time),
    ),
)
"""All of them."""
