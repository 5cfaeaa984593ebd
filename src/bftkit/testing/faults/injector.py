"""Inject planned faults at their scheduled time, or during a reconfiguration if the profile is `aimed`."""

from collections.abc import Callable, Mapping

from bftkit.testing.faults.plan import Fault
from bftkit.testing.sim.run_context import RunContext

SOON_US = 20_000
"""Maximum delay between the start of a reconfiguration and the faults aimed at it."""

HARMLESS = ("hand_overs",)
"""Keys of `RunContext.hits` that do not count as faults."""


class FaultInjector:
    """Injects faults, and tracks whether any occurred during a reconfiguration."""

    def __init__(self, context: RunContext, handlers: Mapping[str, Callable[[Fault], None]]) -> None:
        self._context = context
        self._handlers = handlers
        """The function that injects each kind of fault."""
        self._seen = (0, 0)
        """Latest epoch and height observed in any member's log."""
        self._faults_before: int | None = None
        """Fault count at the start of the current reconfiguration, or None if none is in progress."""
        self._troubled = False
        self._waiting: list[Fault] = []
        """Faults deferred until the next reconfiguration."""

    def inject(self, fault: Fault) -> None:
        """Inject a fault now.

        Handlers must schedule any follow-up faults through `RunContext.unless_healed`.
        """
        self._context.trace("f", fault.members[0], fault.number, fault.kind)
        self._handlers[fault.kind](fault)

    @property
    def hit_reconfiguration(self) -> bool:
        """Whether a fault occurred while a reconfiguration was in progress."""
        before = self._faults_before
        return self._troubled or (before is not None and self._faults() > before)

    def _faults(self) -> int:
        return sum(count for kind, count in self._context.hits.items() if kind not in HARMLESS)

    def observe_log(self, epoch: int, height: int, *, is_changing: bool) -> None:
        """Record whether a member's log shows a reconfiguration in progress, unless that log is lagging."""
        if (epoch, height) < self._seen:
            return
        self._seen = (epoch, height)
        if is_changing and self._faults_before is None:
            self._faults_before = self._faults()
            # Keep half of the faults for later changes.
            some = (len(self._waiting) + 1) // 2
            for fault in self._waiting[:some]:
                after_us = fault.number % SOON_US
                self._context.events.after(after_us, self._context.unless_healed, self.inject, fault)
            del self._waiting[:some]
        elif not is_changing:
            self._troubled = self.hit_reconfiguration
            self._faults_before = None

    def inject_now_or_at_change(self, fault: Fault) -> None:
        """Inject a planned fault now, or during the next reconfiguration if the profile is `aimed`."""
        if self._context.profile.aimed and self._faults_before is None:
            self._waiting.append(fault)
        else:
            self.inject(fault)
