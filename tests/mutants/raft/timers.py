"""Raft without one of its timers: work that waits for it continues only by chance."""

import msgspec

from bftkit_raft.timers import ELECTION, HEARTBEAT, READ, RELAY
from tests.mutants.raft.schedules import TERMS
from tests.mutants.runner import Mutant, Schedules, never_setting

MUTANTS = (
    Mutant(
        "raft: no member waits for a leader",
        "A member that hears no leader never stands (Raft §3.4).",
        "bftkit.core.timers:set_timer",
        never_setting(ELECTION),
        (Schedules("raft", 3, TERMS),),
    ),
    Mutant(
        "raft: no heartbeats",
        "A leader speaks only when it has something to say (Raft §3.4).",
        "bftkit.core.timers:set_timer",
        never_setting(HEARTBEAT),
        (Schedules("raft", 3, TERMS),),
    ),
    Mutant(
        "raft: no time to offer",
        "What the leader has not appended is never offered to it.",
        "bftkit.core.timers:set_timer",
        never_setting(RELAY),
        (Schedules("raft", 3, TERMS),),
    ),
    Mutant(
        "raft: a question is put once",
        "A follower whose question about reads was lost never puts it again.",
        "bftkit.core.timers:set_timer",
        never_setting(READ),
        (Schedules("raft", 3, msgspec.structs.replace(TERMS, reads=1.0)),),
    ),
)
"""All of them."""
