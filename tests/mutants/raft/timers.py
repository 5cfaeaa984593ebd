"""Raft without one of its timers: work that waits for it continues only by chance."""

from bftkit_raft.timers import ELECTION, HEARTBEAT
from tests.mutants.runner import GroupTest, Mutant, never_setting
from tests.plugins.raft import test_first_term

MUTANTS = (
    Mutant(
        "raft: no member waits for a leader",
        "A member that hears no leader never stands (Raft §3.4).",
        "bftkit.core.timers:set_timer",
        never_setting(ELECTION),
        (GroupTest(test_first_term.test_the_others_elect_a_leader_if_the_first_is_down, (0,)),),
    ),
    Mutant(
        "raft: no heartbeats",
        "A leader speaks only when it has something to say (Raft §3.4).",
        "bftkit.core.timers:set_timer",
        never_setting(HEARTBEAT),
        (GroupTest(test_first_term.test_slow_links_and_a_late_start_depose_no_leader, (100, ())),),
    ),
)
"""All of them."""
