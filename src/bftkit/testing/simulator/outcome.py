"""The result of a simulated run."""

import msgspec

from bftkit.testing.faults.profile import Profile


class Outcome(msgspec.Struct, frozen=True):
    """The result of one simulated run."""

    seed: int
    engine: str
    validators: int
    """Number of validators in the genesis."""
    profile: Profile
    violations: tuple[str, ...]
    """Descriptions of the violated guarantees, or an empty tuple if the run passed."""
    events: int
    """Number of simulator events, such as arriving messages."""
    steps: int
    """Total number of inputs that the nodes handled."""
    commits: int
    """Number of final blocks."""
    payloads: int
    """Number of final blocks that are not empty."""
    virtual_ms: int
    trace_hash: str
    """A hash of the run's events, which is the same on every machine."""
    counters: dict[str, int]
    """Event counts by name, such as crashes, writes and state syncs."""
    faults_hit: dict[str, int]
    """Number of injected faults, by fault class."""
    swaps: int = 0
    """Number of hot swaps."""
    heal_ms: int | None = None
    """Virtual time from the end of the faults until every correct node had new blocks, if it needed any."""
    replay: str = ""
    """A shell command or Python call that reproduces the run, if `run_schedule` has returned this outcome."""

    @property
    def ok(self) -> bool:
        """Return whether the run finished without violations."""
        return not self.violations
