"""Shrink a failing schedule by removing validators, faults and random decisions.

Delta debugging removes recorded random decisions as long as the same rule is broken. The result is a `RecordedCase`,
which can be stored in a file and replayed on any machine.
"""

from collections.abc import Callable, Sequence
from pathlib import Path

import msgspec

from bftkit.core.engine import EngineSpec
from bftkit.core.ids import DECODE_ERRORS
from bftkit.errors import ConfigurationError
from bftkit.testing.delta_debugging import minimal
from bftkit.testing.engine_specs import Settings, named
from bftkit.testing.faults.profile import CALM, Profile, profile_of
from bftkit.testing.faults.random_choices import Choices, Decisions, Name
from bftkit.testing.simulator.journal import Journal
from bftkit.testing.simulator.outcome import Outcome
from bftkit.testing.simulator.schedule import ChainSchedule, expect_possible
from bftkit.testing.violation import rule_of

MAX_RUNS = 600
"""Default maximum number of simulations to run while shrinking a case."""


class RecordedCase(msgspec.Struct, frozen=True, omit_defaults=True):
    """A failing schedule, with everything needed to reproduce it."""

    seed: int
    engine: str
    validators: int
    profile: Profile
    decisions: list[tuple[Name, int]]
    """Every random decision that is not the default, in order."""
    violation: str = ""
    """The violation message."""
    settings: Settings = ()
    """Overrides for engine options."""
    spec: EngineSpec | None = None
    """The custom engine, if any, which is omitted when the case is saved."""
    needs_spec: bool = False
    """Whether a saved case was recorded with a custom engine, which `read` then needs."""

    @property
    def spec_or_name(self) -> str | EngineSpec:
        """Return the custom engine's specification, or the name of the installed engine."""
        return self.spec or self.engine

    def write(self, path: str | Path) -> None:
        """Write the case to a JSON file, omitting any custom engine.

        Args:
            path: The output file.
        """
        data = msgspec.structs.replace(self, spec=None, needs_spec=self.spec is not None)
        Path(path).write_bytes(msgspec.json.format(msgspec.json.encode(data)) + b"\n")

    @classmethod
    def read(cls, path: str | Path, *, engine: EngineSpec | None = None) -> "RecordedCase":
        """Read a recorded case from a file.

        Args:
            path: A file from `write`.
            engine: The custom engine, if the case was recorded with one.

        Returns:
            The case.

        Raises:
            ConfigurationError: The file is invalid, or a required engine is missing.
        """
        try:
            case = msgspec.json.decode(Path(path).read_bytes(), type=cls)
        except (OSError, *DECODE_ERRORS) as error:
            raise ConfigurationError(f"cannot load a recorded case from {path}: {error}") from error
        if case.needs_spec and engine is None:
            raise ConfigurationError(
                f"{path} was recorded with a custom engine: load it in Python "
                f"with RecordedCase.read({str(path)!r}, engine=...)"
            )
        return msgspec.structs.replace(case, spec=engine, needs_spec=False)

    def schedule(self, journal: Journal | None = None) -> ChainSchedule:
        """Create the schedule that follows the recorded decisions.

        Args:
            journal: Records all events.

        Returns:
            The schedule, which has not started.
        """
        choices = Choices(self.seed, decisions=dict(self.decisions))
        return ChainSchedule(choices, self.profile, self.spec_or_name, self.validators, self.settings, journal)

    def run(self, journal: Journal | None = None) -> Outcome:
        """Replay the case.

        Args:
            journal: Records all events.

        Returns:
            The outcome of the run.
        """
        return self.schedule(journal).finish()


class Shrunk(msgspec.Struct, frozen=True):
    """The result of shrinking a failing case."""

    case: RecordedCase
    runs: int
    """Number of simulations run during shrinking."""
    decisions_before: int


def record_case(
    seed: int,
    *,
    engine: str | EngineSpec = "pbft",
    validators: int = 4,
    profile: str | Profile = "all",
    settings: Settings = (),
) -> tuple[RecordedCase, Outcome]:
    """Run a schedule, and record its random decisions for replay or shrinking.

    Args:
        seed: Determines every random decision.
        engine: Name of an installed engine, or an engine specification.
        validators: Number of validators in the genesis.
        profile: A fixed `Profile`, or the name of a profile to draw from the seed.
        settings: Overrides for engine options.

    Returns:
        The recorded case and the outcome of the run.

    Raises:
        ConfigurationError: The arguments do not describe a valid simulation.
        EngineError: The engine is not installed.
    """
    expect_possible(engine, validators, settings)
    choices, faults = Choices(seed, record=True), profile_of(profile, seed)
    outcome = ChainSchedule(choices, faults, engine, validators, settings).finish()
    decisions: Decisions = choices.recorded or {}
    violation = outcome.violations[0] if outcome.violations else ""
    name, own = named(engine)
    case = RecordedCase(seed, name, validators, faults, list(decisions.items()), violation, settings, own)
    return case, outcome


def shrink_case(
    case: RecordedCase, *, max_runs: int = MAX_RUNS, progress: Callable[[int, int], None] = lambda runs, left: None
) -> Shrunk:
    """Reduce a failing case to a smaller case that violates the same rule.

    Args:
        case: A case from `record_case`.
        max_runs: Maximum number of simulations to run.
        progress: Called with the number of runs so far and the number of remaining decisions.

    Returns:
        The smallest failing case found, with statistics.

    Raises:
        ConfigurationError: The case does not reproduce its violation.
    """
    attempt = _Attempts(case, max_runs, progress)
    if not attempt.fails(case):
        raise ConfigurationError(
            f"seed {case.seed} does not reproduce the recorded violation: record the case again with the current code"
        )
    attempt.have_fewer_validators()
    attempt.simplify_profile()
    attempt.leave_out_groups()
    attempt.leave_out_decisions()
    attempt.simplify_profile()
    return Shrunk(attempt.best, attempt.runs, len(case.decisions))


class _Attempts:
    """Tries simplifications, and keeps the smallest failing case found so far."""

    def __init__(self, case: RecordedCase, max_runs: int, progress: Callable[[int, int], None]) -> None:
        self.best = case
        self.runs = 0
        self._rule = rule_of(case.violation)
        self._max_runs = max_runs
        self._progress = progress

    def fails(self, case: RecordedCase) -> bool:
        """Return whether a case violates the original rule, and if so, keep it as the best case."""
        if self.runs >= self._max_runs:
            return False
        self.runs += 1
        outcome = case.run()
        if not outcome.violations or rule_of(outcome.violations[0]) != self._rule:
            return False
        self.best = msgspec.structs.replace(case, violation=outcome.violations[0])
        self._progress(self.runs, len(self.best.decisions))
        return True

    def have_fewer_validators(self) -> None:
        """Try to reproduce the failure with fewer validators, drawing new random decisions from the same seed."""
        best = self.best
        for validators in range(1, best.validators):
            if self.runs >= self._max_runs:
                return
            self.runs += 1
            case, _ = record_case(
                best.seed,
                engine=best.spec_or_name,
                validators=validators,
                profile=best.profile,
                settings=best.settings,
            )
            if case.violation and rule_of(case.violation) == self._rule and self.fails(case):
                return

    def simplify_profile(self) -> None:
        """Try to reduce the profile's transactions, duration and faults."""
        for field, smaller in (("transactions", 1), ("transactions", 4), ("duration_ms", 500)):
            if getattr(self.best.profile, field) > smaller:
                self._try_profile(**{field: smaller})
        for field in Profile.__struct_fields__:
            calm = getattr(CALM, field)
            if field not in ("name", "transactions", "duration_ms") and getattr(self.best.profile, field) != calm:
                self._try_profile(**{field: calm})

    def _try_profile(self, **changes: object) -> None:
        profile = msgspec.structs.replace(self.best.profile, **changes)
        self.fails(msgspec.structs.replace(self.best, profile=profile))

    def leave_out_groups(self) -> None:
        """Try to remove whole groups of related random decisions, starting with the largest group."""
        groups: dict[tuple[str, str], int] = {}
        for name, _ in self.best.decisions:
            groups[name[:2]] = groups.get(name[:2], 0) + 1
        # The names break ties, so that a case always shrinks in the same way.
        for group in sorted(groups, key=lambda each: (-groups[each], each)):
            self._keep([(name, answer) for name, answer in self.best.decisions if name[:2] != group])

    def leave_out_decisions(self) -> None:
        """Minimise the list of decisions by delta debugging."""
        minimal(self.best.decisions, self._keep, lambda: self.runs < self._max_runs)

    def _keep(self, decisions: Sequence[tuple[Name, int]]) -> bool:
        return self.fails(msgspec.structs.replace(self.best, decisions=list(decisions)))
