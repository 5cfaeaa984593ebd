"""HotStuff without one of its timers: work that waits for it continues only by chance."""

from typing import Any

from bftkit.core.outputs import SetTimer
from bftkit_hotstuff.request_timers import RELAY, RETRANSMIT, ROUND
from tests.mutants.hotstuff.schedules import rough
from tests.mutants.runner import Mutant, never_setting
from tests.mutants.schedules import POWER_CUTS, Schedules


def _silent_at_the_start(original: Any) -> Any:
    def start(self: Any, now: int) -> Any:
        return [output for output in original(self, now) if not isinstance(output, SetTimer)]

    return start


MUTANTS = (
    Mutant(
        "hotstuff: a restart loses the timers",
        "Work that a replica finds in its records is not waited for (Jolteon Fig. 2, Timeout).",
        "bftkit_hotstuff.engine:HotStuffEngine.start",
        _silent_at_the_start,
        (Schedules("hotstuff", POWER_CUTS), rough()),
    ),
    Mutant(
        "hotstuff: a round has all the time",
        "A round whose leader says nothing never ends (Jolteon Fig. 2, Timeout).",
        "bftkit.core.timers:set_timer",
        never_setting(ROUND),
        (rough(),),
    ),
    Mutant(
        "hotstuff: no time to offer",
        "What no leader has proposed is never offered to one.",
        "bftkit.core.timers:set_timer",
        never_setting(RELAY),
        (rough(),),
    ),
    Mutant(
        "hotstuff: no time to repeat",
        "What was lost is never said again.",
        "bftkit.core.timers:set_timer",
        never_setting(RETRANSMIT),
        (rough(),),
    ),
)
"""All of them."""
