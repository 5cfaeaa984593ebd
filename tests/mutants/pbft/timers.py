"""PBFT without one of its timers: work that waits for it continues only by chance."""

from bftkit_pbft.request_timers import RELAY, RETRANSMIT, VIEW_CHANGE, WATCH
from tests.mutants.runner import Mutant, never_setting
from tests.mutants.schedules import ROUGH, Schedules

MUTANTS = (
    Mutant(
        "pbft: the primary has all the time",
        "No replica notices a primary that proposes nothing (PBFT §4.4).",
        "bftkit.core.timers:set_timer",
        never_setting(WATCH),
        (Schedules("pbft", ROUGH),),
    ),
    Mutant(
        "pbft: no time to offer",
        "What the primary has not proposed is never offered to him.",
        "bftkit.core.timers:set_timer",
        never_setting(RELAY),
        (Schedules("pbft", ROUGH),),
    ),
    Mutant(
        "pbft: no time to repeat",
        "What is not settled is never said again.",
        "bftkit.core.timers:set_timer",
        never_setting(RETRANSMIT),
        (Schedules("pbft", ROUGH),),
    ),
    Mutant(
        "pbft: the next primary has all the time",
        "A NEW-VIEW that never comes is waited for (PBFT §4.5.2).",
        "bftkit.core.timers:set_timer",
        never_setting(VIEW_CHANGE),
        (Schedules("pbft", ROUGH),),
    ),
)
"""All of them."""
