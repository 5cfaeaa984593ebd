"""Mutants: the numbers and the agreed time of a restored cluster (decision 0102)."""

from collections.abc import Awaitable, Callable
from inspect import unwrap
from pathlib import Path
from tempfile import TemporaryDirectory

import anyio

from bftkit.client.status.causes import Survey, agreed_time_ahead
from tests.admin.backup import test_generations
from tests.cli.node_statuses import replica
from tests.client.status.test_causes import four
from tests.mutants.runner import DirectCheck, Mutant, fails, rewriting


def _in_directory(test: Callable[[Path], Awaitable[None]]) -> None:
    with TemporaryDirectory() as directory:
        anyio.run(test, Path(directory))


def _look_at_one_false_report() -> str | None:
    survey = Survey(four(n0=replica("n0", time_ahead_ms=900_000)))
    return next((cause.text for cause in agreed_time_ahead(survey)), None)


def _mutant(name: str, breaks: str, target: str, old: str, new: str, hunts: tuple[DirectCheck]) -> Mutant:
    return Mutant(f"generations: {name}", breaks, f"bftkit.{target}", lambda it: rewriting(old, new)(unwrap(it)), hunts)


_NUMBERS = fails(_in_directory, test_generations.test_numbers_rise_with_each_restore_and_a_subscriber_learns_of_it)
_TIME = fails(_in_directory, test_generations.test_leases_jobs_and_keys_work_after_a_reset_of_the_time)

MUTANTS = (
    _mutant(
        "heights are reused",
        "A restored cluster starts above every height of its origin.",
        "admin.backup.restore:_start_block",
        "generation * GENERATION_SPAN",
        "0",
        _NUMBERS,
    ),
    _mutant(
        "the backup's generation is accepted",
        "A restore starts a later generation.",
        "admin.backup.restore:new_generation",
        "old < generation",
        "old <= generation",
        fails(test_generations.test_the_generation_is_above_that_of_the_backup),
    ),
    _mutant(
        "counters continue from the backup",
        "Fencing tokens, job numbers and timer numbers rise across a restore.",
        "app.execution.blocks:next_number",
        "generation() * GENERATION_SPAN",
        "0",
        _NUMBERS,
    ),
    _mutant(
        "a lost history counts as trimmed",
        "A subscriber learns that a restore may have undone its blocks.",
        "client.following.feed:Feed._agreed_after",
        "generation_of(after) < generation_of(self._start)",
        "False",
        _NUMBERS,
    ),
    _mutant(
        "new jobs are sorted by the time of their push",
        "Jobs that were never delivered stay in order, also after a reset of the time.",
        "batteries.queue:Queue._next_ready",
        "earliest is None or earliest.deliveries",
        "True",
        _TIME,
    ),
    _mutant(
        "one member reports a wrong time",
        "A Byzantine member cannot make the tools advise a restore.",
        "client.status.causes:agreed_time_ahead",
        "len(survey.names) - survey.quorum",
        "0",
        (DirectCheck(_look_at_one_false_report),),
    ),
)
"""All of them."""
