"""State shared by all parts of a run: virtual time, random choices, the fault profile and the trace."""

from collections import Counter
from collections.abc import Callable
from hashlib import blake2b
from typing import Any

from bftkit.core.ids import canonical
from bftkit.testing.faults.profile import CALM, Profile
from bftkit.testing.faults.random_choices import Choices
from bftkit.testing.simulator.clock import EventHeap
from bftkit.testing.simulator.journal import Journal


class Environment:
    """The virtual time, random choices, counters and trace of one run."""

    def __init__(self, choices: Choices, profile: Profile, journal: Journal | None) -> None:
        self.choices = choices
        self.drawn = profile
        """The profile that the run started with."""
        self.profile: Profile = profile
        """The active fault profile, which changes from `drawn` to `CALM` when the faults end."""
        self.healed: bool = False
        """Whether the fault phase has ended."""
        self.timer_step_us: int = 1
        """The nodes' timers fire only at multiples of this time."""
        self.hits: Counter[str] = Counter()
        """Number of faults that actually took effect, by kind."""
        self.counters: Counter[str] = Counter()
        """Counts of crashes, writes, application calls and other events, by name."""
        self.events: EventHeap = EventHeap()
        self.journal = journal
        self._hash = blake2b(digest_size=16)
        self._unhashed: list[tuple[Any, ...]] = []

    def unless_healed(self, function: Callable[..., None], *arguments: Any) -> None:
        """Call a function that injects a fault, unless the fault phase has ended."""
        if not self.healed:
            function(*arguments)

    def heal(self) -> None:
        """End the fault phase."""
        self.healed = True
        self.profile = CALM

    def trace(self, kind: str, who: int, number: int, what: Any) -> None:
        """Append one line to the trace of the run."""
        line = (self.events.now_us, kind, who, number, what)
        self._unhashed.append(line)
        if self.journal is not None:
            self.journal.line(*line)
        # Hashing many lines at once is faster than hashing each.
        if len(self._unhashed) >= 1_024:
            self._hash_trace()

    def _hash_trace(self) -> None:
        self._hash.update(canonical(self._unhashed))
        self._unhashed.clear()

    @property
    def trace_hash(self) -> str:
        """Return a machine-independent hash of the trace so far."""
        self._hash_trace()
        return self._hash.hexdigest()
