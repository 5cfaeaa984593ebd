"""Run one simulation per seed, in worker processes or on any executor, and aggregate the results.

Workers receive ranges of seeds. The result depends only on the seeds, not on the executor, the number of workers, the
size of the ranges, or the order in which they finish.
"""

import pickle
import sys
import time
import traceback
from collections.abc import Callable, Iterator, Mapping, Sequence
from concurrent.futures import FIRST_COMPLETED, BrokenExecutor, Executor, Future, ProcessPoolExecutor, wait
from contextlib import ExitStack
from functools import partial
from itertools import islice
from pathlib import Path
from typing import Any

import msgspec

from bftkit.core.engine import EngineSpec
from bftkit.errors import ConfigurationError, EngineError
from bftkit.platform import cores
from bftkit.testing.campaign.process_pool import worker_pool
from bftkit.testing.campaign.state import CampaignState, Figures, Finding, Plan, read_state
from bftkit.testing.campaign.tasks import CampaignError
from bftkit.testing.campaign.version import installation
from bftkit.testing.engine_specs import Settings, named, spec_of
from bftkit.testing.faults.profile import Profile, profile_of
from bftkit.testing.simulator.run import run_schedule
from bftkit.testing.simulator.schedule import ROLES, checked_size

TASK_CPU_S = 0.5
"""Target CPU time per task.

The value is long enough to amortise the task overhead, but short enough for regular progress reports.
"""

MAX_TASK_SEEDS = 256
"""Maximum number of seeds per task."""

TASKS_PER_WORKER = 2
"""Number of tasks in flight per worker.

One task is queued while another runs, so that workers are never idle.
"""

WRITE_EVERY_S = 1.0
"""Interval between writes of the resume file."""


class CampaignProgress(msgspec.Struct, frozen=True):
    """Progress of a campaign."""

    done: int
    planned: int
    """Total number of schedules in the campaign, or in the selected shard."""
    violated: int
    """Number of schedules with a violation."""
    events_per_s: float


class CampaignResult(msgspec.Struct, frozen=True):
    """The result of a campaign, including earlier progress if it was resumed.

    Attributes:
        plan: The settings from which the campaign derives the run of each seed.
        seeds: The half-open range of seeds that was run.
        figures: The totals of all runs, and their failures.
        elapsed_s: Wall-clock duration of the latest `run_campaign` call.
    """

    plan: Plan
    seeds: tuple[int, int]
    figures: Figures
    elapsed_s: float

    @property
    def ok(self) -> bool:
        """Return whether all schedules passed."""
        return not self.figures.violated

    @property
    def behaviours_not_hit(self) -> tuple[str, ...]:
        """Return the Byzantine behaviours that no validator used."""
        return tuple(role for role in ROLES if f"validator {role}" not in self.figures.faults_hit)

    @property
    def events_per_s(self) -> float:
        """Return the number of node inputs handled per CPU second."""
        return events_per_s(self.figures)


def events_per_s(figures: Figures) -> float:
    """Return the number of node inputs handled per CPU second, or 0 if nothing has run yet."""
    return figures.events / figures.cpu_s if figures.cpu_s else 0.0


def run_campaign(  # noqa: PLR0913  # mostly optional keywords
    seeds: range,
    *,
    engine: str | EngineSpec,
    validators: int | Sequence[int] | None = None,
    profile: str | Profile = "all",
    settings: Settings = (),
    application: str = "",
    genesis_arguments: Mapping[str, Any] | None = None,
    executor: Executor | None = None,
    jobs: int | None = None,
    shard: tuple[int, int] | None = None,
    resume: Path | None = None,
    progress: Callable[[CampaignProgress], None] = lambda progress: None,
    chunk_size: int | None = None,
) -> CampaignResult:
    """Run one simulation for each seed in a range.

    A custom engine must be defined in a module that worker processes can import.

    Args:
        seeds: Consecutive, non-negative seeds.
        engine: Name of an installed engine, or an engine specification.
        validators: Number of validators in the genesis. Given several numbers, each seed uses
            `validators[seed % len(validators)]`. By default, the fewest with which the engine tolerates a fault.
        profile: A fixed `Profile`, or the name of a profile to draw from each seed.
        settings: Overrides for engine options.
        application: A replicated class, as "package.module:Class", which the chain runs for simulated callers.
        genesis_arguments: The arguments of that class's `@genesis` method.
        executor: Runs the tasks. By default, the campaign starts and stops its own process pool.
        jobs: Number of processes to start, or the parallelism of `executor`. Defaults to the number of cores.
        shard: `(i, n)` runs only part i of n, counting from 1.
        resume: File to save progress to, and to resume from if it exists. It is rejected if the library or engine
            sources have changed, and cannot be used with a custom engine.
        progress: Called as tasks complete.
        chunk_size: Number of seeds per task. By default, it adapts to the measured speed.

    Returns:
        The aggregated statistics and violations.

    Raises:
        ConfigurationError: An argument is invalid.
        EngineError: The engine is not installed.
        CampaignError: A worker dies.
    """
    plan = make_plan(engine, validators, profile, settings, application, genesis_arguments)
    part = shard_of(seeds, *(shard or (1, 1)))
    state = _state(plan, part, resume)
    began = time.monotonic()
    todo = state.missing(part)
    left = sum(map(len, todo))
    if left:
        workers = min(jobs or cores(), left)
        with ExitStack() as stack:
            if executor is None or isinstance(executor, ProcessPoolExecutor):
                _expect_portable(plan)
            if executor is None:
                # Each worker imports the engine before it freezes its garbage collector.
                executor = stack.enter_context(worker_pool(workers, partial(spec_of, plan.spec_or_name)))
            _Dispatcher(state, executor, workers, chunk_size, resume, len(part), progress).run(todo)
    return CampaignResult(plan, (part.start, part.stop), state.figures, time.monotonic() - began)


def make_plan(
    engine: str | EngineSpec,
    validators: int | Sequence[int] | None,
    profile: str | Profile,
    settings: Settings = (),
    application: str = "",
    genesis_arguments: Mapping[str, Any] | None = None,
) -> Plan:
    """Validate a campaign's arguments and combine them into a plan.

    Raises:
        ConfigurationError: The profile, a number of validators or an engine option is invalid.
        EngineError: The engine is not installed.
    """
    profile_of(profile, 0)
    given = validators if isinstance(validators, Sequence) else [validators]
    sizes = tuple(checked_size(engine, size, settings) for size in given)
    if not sizes:
        raise ConfigurationError("`validators` is empty: pass at least one number")
    name, own = named(engine)
    return Plan(name, sizes, profile, settings, own, application, dict(genesis_arguments or {}))


def _state(plan: Plan, seeds: range, file: Path | None) -> CampaignState:
    """Load or create the campaign state.

    Raises:
        ConfigurationError: The file cannot be used to resume this campaign.
    """
    if file is None:
        return CampaignState(plan)
    if plan.spec is not None:
        raise ConfigurationError(f"cannot store a custom engine in {file}: omit `resume`")
    return read_state(file, plan, installation(), seeds)


def _expect_portable(plan: Plan) -> None:
    """Raise ConfigurationError if worker processes cannot import a custom engine."""
    if plan.spec is None:
        return
    advice = "define the engine in an importable module, or use an executor with threads"
    try:
        data = pickle.dumps(plan)
    except (pickle.PicklingError, AttributeError, TypeError) as error:
        raise ConfigurationError(f"cannot pickle the engine for a worker process: {error}; {advice}") from error
    main = sys.modules["__main__"]
    if b"__main__" in data and getattr(main, "__spec__", None) is None and not hasattr(main, "__file__"):
        raise ConfigurationError(f"cannot import an interactively defined engine in a worker process; {advice}")


def shard_of(seeds: range, part: int, parts: int) -> range:
    """Split the seeds into `parts` shards, and return shard number `part`, counting from 1.

    Raises:
        ConfigurationError: The seeds or the shard number are invalid, or the shard is empty.
    """
    if seeds.step != 1 or seeds.start < 0:
        raise ConfigurationError(f"seeds must be a range of consecutive, non-negative integers, not {seeds}")
    if not 1 <= part <= parts:
        raise ConfigurationError(f"invalid shard {part}/{parts}: the part must be between 1 and {parts}")
    first = seeds.start + len(seeds) * (part - 1) // parts
    beyond = seeds.start + len(seeds) * part // parts
    if first == beyond:
        raise ConfigurationError(
            f"shard {part}/{parts} of seed range {seeds.start}:{seeds.stop} is empty: use more seeds or fewer shards"
        )
    return range(first, beyond)


def run_chunk(plan: Plan, seeds: range) -> Figures:
    """Run a range of seeds sequentially on a worker, and return their totals."""
    figures = Figures()
    began = time.thread_time()
    for seed in seeds:
        figures.add(_run_one(plan, seed))
    figures.cpu_s = time.thread_time() - began
    return figures


def _run_one(plan: Plan, seed: int) -> Figures:
    validators = plan.validators_of(seed)
    try:
        outcome = run_schedule(
            seed,
            engine=plan.spec_or_name,
            validators=validators,
            profile=plan.profile,
            settings=plan.settings,
            application=plan.application,
            genesis_arguments=plan.genesis_arguments,
        )
    except ConfigurationError, EngineError:
        raise
    except Exception as error:
        # Any other exception is a defect that this seed reproduces, so report it like a violation.
        place = traceback.extract_tb(error.__traceback__)[-1]
        text = f"the simulation raised {type(error).__name__}: {error} ({Path(place.filename).name}:{place.lineno})"
        return Figures(schedules=1, violated=1, findings=[Finding(seed, validators, text, plan.replay(seed))])
    return Figures(
        schedules=1,
        violated=bool(outcome.violations),
        events=outcome.steps,
        commits=outcome.commits,
        swaps=outcome.swaps,
        virtual_ms=outcome.virtual_ms,
        trace_hash=outcome.trace_hash,
        counters=outcome.counters,
        faults_hit=outcome.faults_hit,
        findings=[Finding(seed, validators, text, plan.replay(seed)) for text in outcome.violations],
    )


class _Dispatcher(msgspec.Struct):
    """Submits ranges of seeds to an executor, and collects the results."""

    _state: CampaignState
    _executor: Executor
    _workers: int
    _chunk_size: int | None
    _file: Path | None
    _planned: int
    _progress: Callable[[CampaignProgress], None]
    _written: float = 0.0
    _pending: dict[Future[Figures], range] = msgspec.field(default_factory=dict)

    def run(self, todo: Sequence[range]) -> None:
        """Run all remaining seeds.

        Progress is saved to the resume file even if this method raises.
        """
        chunks = self._chunks(todo)
        self._write()
        try:
            while True:
                self._submit(chunks)
                if not self._pending:
                    break
                self._collect()
        except BrokenExecutor as error:
            running = sorted(self._pending.values(), key=lambda each: each.start)
            seeds = ", ".join(f"{each.start}:{each.stop}" for each in running)
            raise CampaignError(f"a worker died while running one of the seeds {seeds}") from error
        finally:
            for future in self._pending:
                future.cancel()
            self._write()

    def _chunks(self, todo: Sequence[range]) -> Iterator[range]:
        """Split the seeds into tasks, sized according to the speed measured so far."""
        left = sum(map(len, todo))
        for part in todo:
            start = part.start
            while start < part.stop:
                size = min(self._chunk_size or self._size(left), part.stop - start)
                yield range(start, start + size)
                start += size
                left -= size

    def _size(self, left: int) -> int:
        figures = self._state.figures
        if not figures.cpu_s:
            return 1
        # Tasks become smaller towards the end, so that all workers finish at about the same time.
        fair = left // (self._workers * TASKS_PER_WORKER)
        return max(1, min(MAX_TASK_SEEDS, fair, int(TASK_CPU_S * figures.schedules / figures.cpu_s)))

    def _submit(self, chunks: Iterator[range]) -> None:
        for seeds in islice(chunks, self._workers * TASKS_PER_WORKER - len(self._pending)):
            self._pending[self._executor.submit(run_chunk, self._state.plan, seeds)] = seeds

    def _collect(self) -> None:
        finished, _ = wait(self._pending, return_when=FIRST_COMPLETED)
        # `wait` returns a set, so restore the order of the seeds.
        for future in sorted(finished, key=lambda each: self._pending[each].start):
            figures = future.result()
            self._state.add(self._pending.pop(future), figures)
        if time.monotonic() - self._written >= WRITE_EVERY_S:
            self._write()
        figures = self._state.figures
        self._progress(CampaignProgress(figures.schedules, self._planned, figures.violated, events_per_s(figures)))

    def _write(self) -> None:
        if self._file is not None:
            self._state.write(self._file)
            self._written = time.monotonic()
