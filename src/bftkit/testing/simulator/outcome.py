"""The result of a simulated run."""

import msgspec

from bftkit.testing.faults.profile import Profile


class Outcome(msgspec.Struct, frozen=True):
    """The result of one simulated run.

    Attributes:
        seed: The seed of the run.
        engine: The name of the engine in the genesis.
        validators: Number of validators in the genesis.
        profile: The faults and the load of the run.
        violations: Descriptions of the violated guarantees, or an empty tuple if the run passed.
        events: Number of simulator events, such as arriving messages.
        steps: Total number of inputs that the nodes handled.
        commits: Number of final blocks.
        payloads: Number of final blocks that are not empty.
        virtual_ms: Duration of the run, in virtual milliseconds.
        trace_hash: A hash of the run's events, which is the same on every machine.
        counters: Event counts by name, such as crashes, writes and state syncs.
        faults_hit: Number of injected faults, by fault class.
        swaps: Number of hot swaps.
        heal_ms: Virtual time from the end of the faults until every correct node had new blocks, if it needed any.
        replay: A shell command or Python call that reproduces the run, if `run_schedule` has returned this outcome.
    """

    seed: int
    engine: str
    validators: int
    profile: Profile
    violations: tuple[str, ...]
    events: int
    steps: int
    commits: int
    payloads: int
    virtual_ms: int
    trace_hash: str
    counters: dict[str, int]
    faults_hit: dict[str, int]
    swaps: int = 0
    heal_ms: int | None = None
    replay: str = ""

    @property
    def ok(self) -> bool:
        """Return whether the run finished without violations."""
        return not self.violations
