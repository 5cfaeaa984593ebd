"""Campaign statistics, and the state file that allows a campaign to be resumed."""

from pathlib import Path
from typing import Any

import msgspec

from bftkit.core.engine import EngineSpec
from bftkit.core.ids import DECODE_ERRORS
from bftkit.errors import ConfigurationError
from bftkit.plain_file import replace_file
from bftkit.testing.engine_specs import Settings
from bftkit.testing.faults.profile import Profile
from bftkit.testing.simulator.replay import as_python, replay_line

MAX_FINDINGS = 1_000
"""Maximum number of findings to store.

Findings with the lowest seeds are kept.
"""

FORMAT = 3
"""Version of the file format."""


class Plan(msgspec.Struct, frozen=True):
    """The settings that all schedules in a campaign share.

    A plan and a seed determine a schedule.
    """

    engine: str
    validators: tuple[int, ...]
    """Numbers of validators.

    Each seed uses `validators[seed % len(validators)]`.
    """
    profile: str | Profile
    """The name of a profile, from which each seed draws its faults, or one profile for all seeds."""
    settings: Settings = ()
    """Overrides for engine options."""
    spec: EngineSpec | None = None
    """The custom engine's specification, or None for an installed engine."""
    application: str = ""
    """The replicated class that the chain runs, if any, as "package.module:Class"."""
    genesis_arguments: dict[str, Any] = {}

    @property
    def spec_or_name(self) -> str | EngineSpec:
        """Return the custom engine's specification, or the name of the installed engine."""
        return self.spec or self.engine

    def validators_of(self, seed: int) -> int:
        """Return the number of validators for a seed."""
        return self.validators[seed % len(self.validators)]

    def replay(self, seed: int) -> str:
        """Return the shell command or Python call that reproduces the run for `seed`."""
        size = self.validators_of(seed)
        return replay_line(
            seed, self.spec_or_name, size, self.profile, self.settings, self.application, self.genesis_arguments
        )


class Finding(msgspec.Struct, frozen=True, order=True):
    """A violation in one schedule."""

    seed: int
    validators: int
    property: str
    """The violation message."""
    replay: str
    """The shell command or Python call that reproduces the violation."""


class Figures(msgspec.Struct):
    """Statistics summed over a set of schedules.

    Except for `cpu_s`, the totals do not depend on the order in which results are merged.
    """

    schedules: int = 0
    violated: int = 0
    """Number of schedules with a violation."""
    events: int = 0
    """Number of inputs that the nodes handled."""
    commits: int = 0
    """Number of final blocks."""
    swaps: int = 0
    """Number of hot swaps."""
    virtual_ms: int = 0
    cpu_s: float = 0.0
    """CPU time spent running the schedules, in seconds."""
    trace_hash: str = "0" * 32
    """XOR of all trace hashes, used to check that two campaigns produced the same events."""
    counters: dict[str, int] = {}
    faults_hit: dict[str, int] = {}
    """How often each class of fault was injected."""
    findings: list[Finding] = []
    """The violations found, sorted by seed."""

    def add(self, other: Figures) -> None:
        """Merge the totals of `other` into this object."""
        for field, more in msgspec.structs.asdict(other).items():
            own = getattr(self, field)
            if isinstance(own, int | float):
                setattr(self, field, own + more)
            elif isinstance(own, dict):
                own.update({name: own.get(name, 0) + count for name, count in more.items()})
        # XOR does not depend on the order in which tasks finish.
        self.trace_hash = f"{int(self.trace_hash, 16) ^ int(other.trace_hash, 16):032x}"
        if other.findings:
            self.findings = sorted([*self.findings, *other.findings])[:MAX_FINDINGS]


class CampaignState(msgspec.Struct):
    """The progress of a campaign."""

    plan: Plan
    program: str = ""
    """Library and engine versions with a source digest, which prevents mixing results from different code."""
    done: list[tuple[int, int]] = []
    """Half-open ranges of completed seeds, sorted and not adjacent."""
    figures: Figures = msgspec.field(default_factory=Figures)
    format: int = FORMAT

    def add(self, seeds: range, figures: Figures) -> None:
        """Mark a range of seeds as completed, and merge its totals."""
        self.figures.add(figures)
        ranges: list[tuple[int, int]] = []
        for start, stop in sorted([*self.done, (seeds.start, seeds.stop)]):
            if ranges and ranges[-1][1] == start:
                start = ranges.pop()[0]  # noqa: PLW2901  # merges two adjacent ranges
            ranges.append((start, stop))
        self.done = ranges

    def missing(self, seeds: range) -> list[range]:
        """Return the subranges of `seeds` that have not been run yet, in ascending order."""
        parts, start = [], seeds.start
        for first, beyond in self.done:
            if start < min(first, seeds.stop):
                parts.append(range(start, min(first, seeds.stop)))
            start = max(start, beyond)
        if start < seeds.stop:
            parts.append(range(start, seeds.stop))
        return parts

    def write(self, path: Path) -> None:
        """Save this state to `path`, replacing any existing file.

        Raises:
            ConfigurationError: The file cannot be written.
        """
        replace_file(path, msgspec.json.format(msgspec.json.encode(self)) + b"\n")


def read_state(path: Path, plan: Plan, program: str, seeds: range) -> CampaignState:
    """Load the campaign state from a file, or return an empty state if the file does not exist.

    Raises:
        ConfigurationError: The file is unreadable or belongs to another campaign.
    """
    try:
        state = msgspec.json.decode(path.read_bytes(), type=CampaignState)
    except FileNotFoundError:
        return CampaignState(plan, program)
    except OSError as error:
        raise ConfigurationError(f"cannot read {path}: {error.strerror}") from error
    except DECODE_ERRORS as error:
        raise ConfigurationError(f"invalid campaign state file {path}: {error}") from error
    problem = _difference(state, plan, program, seeds)
    if problem is not None:
        raise ConfigurationError(f"{path} belongs to another campaign: {problem}; use a different resume file")
    return state


def _difference(state: CampaignState, plan: Plan, program: str, seeds: range) -> str | None:
    """Return why a saved state does not match the campaign, or None."""
    if state.format != FORMAT:
        return f"its format is {state.format}, not {FORMAT}"
    for field in Plan.__struct_fields__:
        before, now = getattr(state.plan, field), getattr(plan, field)
        if before != now:
            return f"{field} was {_words(before)}, not {_words(now)}"
    if state.program != program:
        return f"the sources have changed: it was started with {state.program}, but this is {program}"
    outside = [each for each in state.done if each[0] < seeds.start or each[1] > seeds.stop]
    if outside:
        return f"seeds {outside[0][0]}:{outside[0][1]} are done, but are outside of {seeds.start}:{seeds.stop}"
    return None


def _words(value: object) -> str:
    return value if isinstance(value, str) else as_python(value)
