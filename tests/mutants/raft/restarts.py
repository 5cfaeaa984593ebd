"""What a member knows after a crash, or after a transferred state, broken on purpose (Raft §3.8, §5)."""

from typing import Any
from unittest.mock import patch

import msgspec

from bftkit.core.checkpoint import EMPTY_CHECKPOINT, CheckpointCertificate
from bftkit.core.inputs import CaughtUp, Received
from bftkit_raft import checkpointing, election, recovery as restart
from bftkit_raft.messages import LogEntry, RequestVote
from tests.mutants.raft.elections import member
from tests.mutants.runner import ConformanceHunt, DirectCheck, Mutant, doing_nothing, fails, rewriting, starting_unarmed
from tests.mutants.schedules import CRASHES, POWER_CUTS, ROUGH, Schedules
from tests.plugins.raft import test_first_term, test_recovery


def _without(**fields: Any) -> Any:
    return lambda original: lambda state: msgspec.structs.replace(original(state), **fields)


def _term_zero(original: Any) -> Any:
    return property(lambda log: log.entries[-1].term if log.entries else log.base_term)


def _acknowledged_entries_bind_behind_a_transferred_state() -> str | None:
    """Behind a transferred state a member still refuses candidates that lack what it has acknowledged."""
    state = member()
    state.term, state.now = 5, 5_000
    for term in (1, 4, 5):
        state.append(LogEntry(term, ()))
    checkpointing.on_synced(state, CaughtUp(5_000, 9, (), None))
    election.on_request_vote(state, Received(5_000, 1, RequestVote(6, 30, 4)))
    return None if state.vote is None else "it votes for a log that ends in an earlier term"


def _the_record_of_a_checkpoint_binds() -> str | None:
    """A member restored from the record of a checkpoint knows its vote."""
    state = member()
    state.term, state.vote = 4, 1
    start = CheckpointCertificate(EMPTY_CHECKPOINT, None)
    built = restart.restore(state.context, start, [checkpointing.snapshot(state)])
    return None if (built.term, built.vote) == (4, 1) else f"it knows of a vote for {built.vote} in term {built.term}"


def _without_truncating(original: Any) -> Any:
    def replay_appended(state: Any, record: Any) -> None:
        with patch.object(type(state.log), "cut", lambda log, position: None):
            original(state, record)

    return replay_appended


MUTANTS = (
    Mutant(
        "raft: the first leader leads again after a restart",
        "A restarted first leader sends other entries for the positions that it has already sent in the first term.",
        "bftkit_raft.recovery:restore",
        rewriting("not records and", "state.term == FIRST_TERM and"),
        fails(test_first_term.test_a_restarted_first_leader_does_not_lead_the_first_term_again),
    ),
    Mutant(
        "raft: the first term is not recorded",
        "A first leader that restarts before its first entry is durable leads the first term again.",
        "bftkit_raft.election:lead_first_term",
        rewriting("Persist(HardState(state.term, state.own)), ", ""),
        fails(test_first_term.test_a_restarted_first_leader_does_not_lead_the_first_term_again),
    ),
    Mutant(
        "raft: entries overtake the record of the first term",
        "A first leader sends an entry, loses its record in a crash, and leads the first term again.",
        "bftkit_raft.replication:send_appends",
        rewriting("early=state.is_term_durable", "early=True"),
        fails(test_first_term.test_no_message_overtakes_the_record_of_the_term),
    ),
    Mutant(
        "raft: no timer after a restart",
        "A restarted member waits for a leader without ever giving up.",
        "bftkit_raft.engine:RaftEngine.start",
        starting_unarmed("election", "heartbeat"),
        (ConformanceHunt("raft", "power-cuts", 3), Schedules("raft", ROUGH, 3)),
    ),
    Mutant(
        "raft: the record of a checkpoint lacks the vote",
        "The record that replaces all earlier ones lets a restarted member vote once more.",
        "bftkit_raft.checkpointing:snapshot",
        _without(vote=None),
        (DirectCheck(_the_record_of_a_checkpoint_binds),),
    ),
    Mutant(
        "raft: the record of a checkpoint lacks the term",
        "The record that replaces all earlier ones takes a restarted member back to the first term.",
        "bftkit_raft.checkpointing:snapshot",
        _without(term=1, vote=None),
        (ConformanceHunt("raft", "adversary", 3), DirectCheck(_the_record_of_a_checkpoint_binds)),
    ),
    Mutant(
        "raft: the record of a checkpoint lacks entries",
        "The record that replaces all earlier ones forgets what was acknowledged above the checkpoint.",
        "bftkit_raft.checkpointing:snapshot",
        _without(entries=()),
        (Schedules("raft", CRASHES, 3), ConformanceHunt("raft", "power-cuts", 3, count=200)),
    ),
    Mutant(
        "raft: term 0 behind a transferred state",
        "A member whose state came from another forgets that it has acknowledged entries of later terms.",
        "bftkit_raft.log:RaftLog.last_term",
        _term_zero,
        (DirectCheck(_acknowledged_entries_bind_behind_a_transferred_state),),
    ),
    Mutant(
        "raft: overwritten entries return after a restart",
        "A restarted member has a deposed leader's entries again, in front of those that replaced them: logs diverge.",
        "bftkit_raft.recovery:_replay_appended",
        _without_truncating,
        (ConformanceHunt("raft", "adversary", 3), *fails(test_recovery.test_records_are_replayed_in_their_order)),
    ),
    Mutant(
        "raft: recorded entries are not restored",
        "A restarted member lacks entries that it has acknowledged, so a power cut loses committed commands.",
        "bftkit_raft.recovery:_replay_appended",
        doing_nothing,
        (ConformanceHunt("raft", "adversary", 3), Schedules("raft", POWER_CUTS, 3)),
    ),
    Mutant(
        "raft: the recorded term and vote are not restored",
        "A restarted member returns to an earlier term, where it may vote again or follow a deposed leader.",
        "bftkit_raft.recovery:_replay_hard_state",
        doing_nothing,
        (ConformanceHunt("raft", "adversary", 3), Schedules("raft", POWER_CUTS, 3)),
    ),
)
"""All of them."""
