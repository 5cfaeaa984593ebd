"""The log and what is committed of it, broken on purpose (Raft §3.5, §3.6.2)."""

from typing import Any

import msgspec

from bftkit.core.batch import BatchRef
from bftkit.core.inputs import CaughtUp, Received
from bftkit.core.outputs import FetchBatches, Persist, Send
from bftkit_raft import checkpointing, election, follower as following, replication
from bftkit_raft.commit import commit_through
from bftkit_raft.messages import AppendAccepted, AppendEntries, LogEntry
from bftkit_raft.validation import proof_of_term
from tests.mutants.raft.elections import member
from tests.mutants.runner import ConformanceHunt, DirectCheck, GroupTest, Mutant, doing_nothing, fails, rewriting
from tests.mutants.schedules import CALM, CRASHES, ROUGH, Schedules
from tests.plugins.raft import test_discarding, test_follower, test_replication


def _electing(leader: int, members: int) -> list[str]:
    """Return the commands that make a member the leader, because no other member can lead or ask for votes."""
    everyone = " ".join(map(str, range(members)))
    others = [member for member in range(members) if member != leader]
    losses = [f"lose {kind} of {other} to {everyone}" for kind in ("RequestVote", "AppendEntries") for other in others]
    return [*losses, "run 3000", "heal"]


def _acknowledged_long_ago(seed: int) -> list[str]:
    """What a follower acknowledged is gone from its log when the leader hears of it, which was replaced meanwhile."""
    leader, follower, friend, *others = ((seed + number) % 5 for number in range(5))
    return [
        f"cluster 5 seed={seed}",
        *_electing(leader, 5),
        "submit a of 0",
        "await 20000",
        "run 500",
        f"cut {leader} {follower}",
        *(f"submit lost{number} of {leader} to {leader} {follower}" for number in range(6)),
        "delay 6000 6000",
        "run 4",
        "delay 1 1",
        f"cut {leader}",
        f"crash {follower}",
        "run 2000",
        "restart all",
        "run 300",
        "heal",
        "run 300",
        *_electing(leader, 5),
        "run 200",
        *(f"lose AppendEntries of {leader} to {other}" for other in (follower, *others)),
        *(f"submit new{number} of {leader} to {leader} {friend}" for number in range(6)),
        "run 3000",
        "settle 20000",
    ]


def _overwritten_on_a_majority(seed: int) -> list[str]:
    """An old entry reaches a majority without the new leader's first entry, and a rival overwrites it (Fig. 8)."""
    leader, follower, rival = ((seed + number) % 3 for number in range(3))
    return [
        f"cluster 3 interval=16 seed={seed}",  # a checkpoint would protect the entry
        *_electing(leader, 3),
        "submit a of 0",
        "await 20000",
        "run 500",
        f"cut {leader}",
        f"submit old of {leader} to {leader} {follower}",
        f"submit unavailable of {leader} to {leader}",
        # The rival is elected, but its entries reach no other member.
        f"lose RequestVote of {follower} to {leader} {rival}",
        f"lose AppendEntries of {rival} to {leader} {follower}",
        "run 2000",
        # The first leader is elected again. The follower cannot append beyond the entry whose batch it lacks.
        "lose FetchBatches",
        "lose Work",
        f"cut {rival}",
        # The follower must not learn of the decision.
        "on decision v3 p3 hide",
        "attack 12",
        f"crash {leader} permanently",
        "heal",
        f"lose RequestVote of {follower} to {rival}",
        "run 3000",
        "settle 20000",
    ]


def _leaders_in_a_row(seed: int) -> list[str]:
    """One leader after the other is cut off while it has work, and comes back with what only it has appended."""
    lines = [f"cluster 3 seed={seed}", "submit a of 0", "await 20000"]
    for turn in range(4):
        lines += ["cut leader", *(f"submit b{turn}{number} of {number}" for number in range(3))]
        # After the restart, the next leader's first message follows an entry that the old leader lacks.
        lines += ["run 2000", "crash 0", "crash 1", "crash 2", "restart all", "heal", "run 1000"]
    return [*lines, "await 20000"]


def _old_acknowledgements_are_not_counted() -> str | None:
    """What a follower acknowledged in an earlier term says nothing of its log in this one."""
    state = member()
    state.term = 1
    state.append(LogEntry(1, ()))
    state.term = 2
    election.become_leader(state)
    replication.on_append_accepted(state, Received(5_000, 1, AppendAccepted(1, 1)))
    match = state.progress[1].match
    return f"its log counts as equal up to position {match}" if match else None


def _copies_of_an_old_entry_are_not_enough() -> str | None:
    """Step (c) of the thesis' Fig. 3.7: an entry of term 2 is on a majority, and is not committed in term 4."""
    state = member(5)
    state.term = 4
    for term in (1, 2):
        state.append(LogEntry(term, ()))
    election.become_leader(state)
    for peer in (1, 2):
        replication.on_append_accepted(state, Received(5_000, peer, AppendAccepted(4, 2)))
    return f"position {state.commit} is committed" if state.commit else None


def _a_leader_that_lacks_a_decision_is_left() -> str | None:
    """What follows a decision in the log of a leader that lacks it is not put behind the decision."""
    state = member(5)
    state.term = 2
    entries = tuple(LogEntry(term, ()) for term in (1, 2, 2, 2))
    following.on_append_entries(state, Received(5_000, 1, AppendEntries(2, 0, 0, entries, 1, 1)))
    checkpointing.on_synced(state, CaughtUp(5_000, 2, (), proof_of_term(1)))
    return f"it has {state.log.last} entries, and {state.matched} of the leader" if state.matched > 2 else None


def _what_an_earlier_leader_left_is_not_acknowledged() -> str | None:
    """Entries that wait for bodies are not taken for those that an earlier leader left in their place."""
    state = member(5)
    state.term = 1
    lost = BatchRef(bytes(range(32)), 1, 1, 1)
    for term in (1, 1, 1):
        state.append(LogEntry(term, ()))
    following.on_append_entries(
        state, Received(5_000, 1, AppendEntries(2, 0, 0, (LogEntry(2, (lost,)), LogEntry(2, ())), 0, 1))
    )
    out = following.on_append_entries(state, Received(5_001, 1, AppendEntries(2, 2, 2, (LogEntry(2, ()),), 0, 2)))
    said = [one.message.position for one in out if isinstance(one, Send) and isinstance(one.message, AppendAccepted)]
    return f"it acknowledges position {said[0]}" if any(said) else None


def _unrecorded(original: Any) -> Any:
    def append_complete(state: Any, out: list[Any]) -> None:
        mine: list[Any] = []
        original(state, mine)
        out.extend(one for one in mine if not isinstance(one, Persist))

    return append_complete


def _early(original: Any) -> Any:
    def acknowledge(state: Any, out: list[Any]) -> None:
        original(state, out)
        for place, one in enumerate(out):
            if isinstance(one, Send) and isinstance(one.message, AppendAccepted):
                out[place] = Send(one.to, one.message, early=True)

    return acknowledge


def _any_entry_before(original: Any) -> Any:
    """Take the entry before those that are sent for the leader's, of any term."""

    def on_append_entries(state: Any, event: Any) -> Any:
        term = state.log.term_at(event.message.previous_position)
        message = msgspec.structs.replace(event.message, previous_term=term or event.message.previous_term)
        return original(state, Received(event.now, event.sender, message))

    return on_append_entries


def _of_any_term(original: Any) -> Any:
    return lambda state, sender, term: original(state, sender, state.term)


def _by_counting(original: Any) -> Any:
    def commit_by_counting(state: Any, out: list[Any]) -> None:
        stored = state.quorum.reached_by_quorum([one.match for one in state.progress])
        commit_through(state, max(state.commit, stored), out)

    return commit_by_counting


def _one_is_enough(original: Any) -> Any:
    def commit_by_counting(state: Any, out: list[Any]) -> None:
        commit_through(state, max(one.match for one in state.progress), out)

    return commit_by_counting


def _beyond_what_matches(original: Any) -> Any:
    def acknowledge(state: Any, out: list[Any]) -> None:
        original(state, out)
        commit_through(state, min(state.leader_commit, state.log.last), out)

    return acknowledge


def _late_messages_truncate(original: Any) -> Any:
    def take_entries(state: Any, message: Any, out: list[Any]) -> None:
        first = message.previous_position + 1
        if message.entries and state.log.base < first <= state.log.last:
            state.log.cut(first)
            state.matched = min(state.matched, first - 1)
            state.deferred = []
        original(state, message, out)

    return take_entries


def _with_what_is_deferred(original: Any) -> Any:
    def acknowledge(state: Any, out: list[Any]) -> None:
        out.append(Send(state.leader, AppendAccepted(state.term, state.matched + len(state.deferred))))
        original(state, out)

    return acknowledge


def _without_fetching(original: Any) -> Any:
    def append_complete(state: Any, out: list[Any]) -> None:
        original(state, out)
        out[:] = [output for output in out if not isinstance(output, FetchBatches)]

    return append_complete


def _deferring_repeated_ones(original: Any) -> Any:
    def defer_entries(state: Any, reached: int, entries: Any) -> None:
        original(state, max(reached, state.matched + len(state.deferred)), entries)

    return defer_entries


def _keeping(field: str) -> Any:
    def make(original: Any) -> Any:
        def become_follower(state: Any, leader: Any) -> None:
            before = getattr(state, field)
            original(state, leader)
            setattr(state, field, before)

        return become_follower

    return make


MUTANTS = (
    Mutant(
        "raft: only what was decided counts as a vote",
        "A member whose vote may have decided something says that it has not voted, until it learns of the decision.",
        "bftkit_raft.engine:_has_voted",
        lambda original: lambda state: state.commit > state.context.start.position,
        (ConformanceHunt("raft", "admitted", 3),),
    ),
    Mutant(
        "raft: entries are acknowledged without a record",
        "A follower forgets in a crash what it has acknowledged (Raft §3.8).",
        "bftkit_raft.follower:append_complete",
        _unrecorded,
        (Schedules("raft", CRASHES, 3), ConformanceHunt("raft", "adversary", 3)),
    ),
    Mutant(
        "raft: acknowledgements overtake the disk",
        "A follower acknowledges entries that are not on its disk yet (Raft §10.2.1).",
        "bftkit_raft.follower:acknowledge",
        _early,
        (ConformanceHunt("raft", "early", 3),),
    ),
    Mutant(
        "raft: an old entry is committed by counting",
        "An entry of an earlier term counts as committed when a quorum holds it (Raft §3.6.2; logcabin#44).",
        "bftkit_raft.commit:commit_by_counting",
        _by_counting,
        (
            ConformanceHunt("raft", "adversary", 3, story=_overwritten_on_a_majority),
            Schedules("raft", ROUGH, 3),
            DirectCheck(_copies_of_an_old_entry_are_not_enough),
        ),
    ),
    Mutant(
        "raft: one acknowledgement is enough",
        "An entry is committed when one member holds it (Raft §3.5).",
        "bftkit_raft.commit:commit_by_counting",
        _one_is_enough,
        (ConformanceHunt("raft", "adversary", 3), Schedules("raft", ROUGH, 3)),
    ),
    Mutant(
        "raft: old acknowledgements count",
        "A leader that is elected again counts what was acknowledged in an earlier term (Raft §3.5).",
        "bftkit_raft.replication:note_reply",
        _of_any_term,
        (
            ConformanceHunt("raft", "adversary", 5, story=_acknowledged_long_ago),
            DirectCheck(_old_acknowledgements_are_not_counted),
        ),
    ),
    Mutant(
        "raft: terms are not compared",
        "A follower appends after any entry, so that logs do not match (Raft §3.5).",
        "bftkit_raft.follower:on_append_entries",
        _any_entry_before,
        (ConformanceHunt("raft", "adversary", 3, story=_leaders_in_a_row), Schedules("raft", ROUGH, 3)),
    ),
    Mutant(
        "raft: a stale tail counts as the leader's",
        "While its leader's entries wait for bodies, a follower acknowledges what stands in their place (Raft §3.5).",
        "bftkit_raft.follower:append_from_leader",
        rewriting("state.deferred and state.matched < log.last", "False"),
        (DirectCheck(_what_an_earlier_leader_left_is_not_acknowledged),),
    ),
    Mutant(
        "raft: a conflicting entry stays until it is replaced",
        "A follower that refuses the replacement keeps its branch, so no election shows that it lacks an entry.",
        "bftkit_raft.follower:append_from_leader",
        rewriting("state.deferred and", "state.deferred and all(map(state.has_body, state.deferred[0].refs)) and"),
        (GroupTest(test_discarding.test_a_stale_batch_is_discarded_one_term_later_if_the_voters_have_another_branch),),
    ),
    Mutant(
        "raft: a missing body is requested only with its entry",
        "A follower waits for the answer to a request that its host has forgotten.",
        "bftkit_raft.follower:append_from_leader",
        rewriting("    append_complete(state, out)", "    entries and append_complete(state, out)"),
        fails(test_follower.test_a_missing_body_is_requested_again_with_each_heartbeat),
    ),
    Mutant(
        "raft: a leader that lacks a decision is followed",
        "Others have decided what contradicts the leader's log, and a follower goes on with that (Raft §3.6.3).",
        "bftkit_raft.checkpointing:leader_is_stale",
        lambda original: lambda state, position, term: False,
        (DirectCheck(_a_leader_that_lacks_a_decision_is_left),),
    ),
    Mutant(
        "raft: a late message truncates",
        "A message that was overtaken drops entries that came after it, decided ones too (Raft §3.5).",
        "bftkit_raft.follower:append_from_leader",
        _late_messages_truncate,
        (Schedules("raft", ROUGH, 3), ConformanceHunt("raft", "adversary", 3)),
    ),
    Mutant(
        "raft: more is committed than matches",
        "A follower commits what the leader has committed, though its own log may differ there (Raft Fig. 3.1).",
        "bftkit_raft.follower:acknowledge",
        _beyond_what_matches,
        fails(test_follower.test_it_commits_what_is_the_leaders_and_no_more),
    ),
    Mutant(
        "raft: what lacks bodies is acknowledged",
        "A follower vouches for batches that it does not hold.",
        "bftkit_raft.follower:acknowledge",
        _with_what_is_deferred,
        (ConformanceHunt("raft", "adversary", 3), Schedules("raft", ROUGH, 3)),
    ),
    Mutant(
        "raft: nothing is sent again",
        "What was lost on its way to a follower is never repeated.",
        "bftkit_raft.progress:Progress.tick",
        doing_nothing,
        fails(test_replication.test_unacknowledged_entries_are_sent_again),
    ),
    Mutant(
        "raft: a term begins without an entry",
        "What a new leader finds in its log is committed only with the next batch (Raft §6.4).",
        "bftkit_raft.election:record",
        lambda original: lambda state, first, entries, out: state.log.cut(first),
        (ConformanceHunt("raft", "catches-up", 3), Schedules("raft", CALM, 3)),
    ),
    Mutant(
        "raft: batches beyond the window",
        "A leader appends without waiting for a stable checkpoint.",
        "bftkit_raft.state:State.window_end",
        lambda original: property(lambda state: 4 * original.fget(state) + 64),
        (ConformanceHunt("raft", "adversary", 3), Schedules("raft", CRASHES, 3)),
    ),
    Mutant(
        "raft: missing bodies are not fetched",
        "A follower that missed a batch never appends its entry, and the group stops once a majority has missed one.",
        "bftkit_raft.follower:append_complete",
        _without_fetching,
        (ConformanceHunt("raft", "asks-again", 3),),
    ),
    Mutant(
        "raft: repeated entries are deferred twice",
        "A follower that waits for a body appends retransmitted entries again, so its log diverges.",
        "bftkit_raft.follower:defer_entries",
        _deferring_repeated_ones,
        fails(test_follower.test_what_is_deferred_can_be_continued),
    ),
    Mutant(
        "raft: what matched the last leader matches the next",
        "A follower acknowledges and commits entries of a deposed leader as those of the new one (Raft §3.5).",
        "bftkit_raft.election:become_follower",
        _keeping("matched"),
        (ConformanceHunt("raft", "adversary", 3), Schedules("raft", ROUGH, 3)),
    ),
    Mutant(
        "raft: deferred entries outlive their leader",
        "Entries of a deposed leader that waited for bodies enter the log under the next one, and logs diverge.",
        "bftkit_raft.election:become_follower",
        _keeping("deferred"),
        fails(test_follower.test_a_late_body_appends_no_entry_of_an_earlier_leader),
    ),
)
"""All of them."""
