"""Raft without one of its timers: work that waits for it continues only by chance."""

from bftkit_raft.timers import ELECTION, HEARTBEAT, RELAY
from tests.mutants.runner import Mutant, never_setting
from tests.mutants.schedules import ROUGH, Schedules

MUTANTS = (
    Mutant(
        "raft: no member waits for a leader",
        "A member that hears no leader never stands (Raft §3.4).",
        "bftkit.core.timers:set_timer",
        never_setting(ELECTION),
        (Schedules("raft", ROUGH, 3),),
    ),
    Mutant(
        "raft: no heartbeats",
        "A leader speaks only when it has something to say (Raft §3.4).",
        "bftkit.core.timers:set_timer",
        never_setting(HEARTBEAT),
        (Schedules("raft", ROUGH, 3),),
    ),
    Mutant(
        "raft: no time to offer",
        "What the leader has not appended is never offered to it.",
        "bftkit.core.timers:set_timer",
        never_setting(RELAY),
        (Schedules("raft", ROUGH, 3),),
    ),
)
"""All of them."""
