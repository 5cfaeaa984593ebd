"""The log and what is committed of it, broken on purpose (Raft §3.5, §3.6.2)."""

from typing import Any

import msgspec

from bftkit.core.inputs import Received
from bftkit.core.outputs import Persist
from bftkit_raft.commit import commit_through
from tests.mutants.runner import ConformanceHunt, GroupTest, Mutant, fails, rewriting
from tests.mutants.schedules import CALM, CRASHES, ROUGH, Schedules
from tests.plugins.raft import test_discarding, test_follower, test_replication

_RECEIVE = "bftkit_raft.follower:receive_entries"
_APPEND = "bftkit_raft.follower:append_pending"


def _electing(leader: int, members: int) -> list[str]:
    """Return the commands that make a member the leader, because no other member can lead or ask for votes."""
    everyone = " ".join(map(str, range(members)))
    others = [member for member in range(members) if member != leader]
    losses = [f"lose {kind} of {other} to {everyone}" for kind in ("RequestVote", "AppendEntries") for other in others]
    return [*losses, "run 3000", "heal"]


def _acknowledged_long_ago(seed: int) -> list[str]:
    """What a follower acknowledged is gone from its log when the leader hears of it, which was replaced meanwhile."""
    leader, follower, friend, *others = ((seed + number) % 5 for number in range(5))
    everyone = "0 1 2 3 4"
    return [
        f"cluster 5 seed={seed}",
        *_electing(leader, 5),
        "submit a",
        "await 20000",
        "run 500",
        f"cut {leader} {follower}",
        *(f"submit lost{number} to {leader} {follower}" for number in range(6)),
        "delay 4300 4300",
        "run 4",
        "delay 1 1",
        f"cut {leader}",
        "lose Work",
        f"crash {follower}",
        "run 2000",
        "heal",
        "lose Work",
        "restart all",
        "run 300",
        # The leader is elected again, and its entries reach only the friend, until the old acknowledgements arrive.
        *(f"lose RequestVote of {other} to {everyone}" for other in (follower, friend, *others)),
        *(f"lose AppendEntries of {other} to {everyone}" for other in (follower, friend, *others)),
        *(f"lose AppendEntries of {leader} to {other}" for other in (follower, *others)),
        "lose Commit",
        "run 2500",
        *(f"crash {member} permanently" for member in (leader, friend)),
        "settle 20000",
    ]


def _overwritten_on_a_majority(seed: int) -> list[str]:
    """An old entry reaches a majority without the new leader's first entry, and a rival overwrites it (Fig. 8)."""
    leader, follower, rival = ((seed + number) % 3 for number in range(3))
    return [
        f"cluster 3 interval=16 seed={seed}",  # a checkpoint would protect the entry
        *_electing(leader, 3),
        "submit a",
        "await 20000",
        "run 500",
        f"cut {leader}",
        f"submit old to {leader} {follower}",
        f"submit unavailable to {leader}",
        # The rival is elected, but its entries reach no other member.
        f"lose RequestVote of {follower} to {leader} {rival}",
        f"lose AppendEntries of {rival} to {leader} {follower}",
        "run 2000",
        # The first leader is elected again. The follower cannot append beyond the entry whose block it lacks.
        "lose ValidateBlock",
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
    lines = [f"cluster 3 seed={seed}", "submit a", "await 20000"]
    for turn in range(4):
        lines += ["cut leader", *(f"submit b{turn}{number}" for number in range(3))]
        # After the restart, the next leader's first message follows an entry that the old leader lacks.
        lines += ["run 2000", "crash 0", "crash 1", "crash 2", "restart all", "heal", "run 1000"]
    return [*lines, "await 20000"]


def _unrecorded(original: Any) -> Any:
    def append_pending(state: Any, out: list[Any], **options: bool) -> None:
        mine: list[Any] = []
        original(state, mine, **options)
        out.extend(one for one in mine if not isinstance(one, Persist))

    return append_pending


def _any_entry_before(original: Any) -> Any:
    """Take the entry before those that are sent for the leader's, of any term."""

    def on_append_entries(state: Any, event: Any) -> Any:
        message = event.message
        if state.log.base <= message.previous_position <= state.log.last:
            message = msgspec.structs.replace(message, previous_term=state.log.term_at(message.previous_position))
        return original(state, Received(event.now, event.sender, message))

    return on_append_entries


def _by_counting(original: Any) -> Any:
    def commit_by_counting(state: Any, out: list[Any]) -> None:
        stored = state.context.quorum.reached_by_quorum([one.match for one in state.progress])
        commit_through(state, max(state.commit, stored), out)

    return commit_by_counting


def _one_is_enough(original: Any) -> Any:
    def commit_by_counting(state: Any, out: list[Any]) -> None:
        commit_through(state, max(one.match for one in state.progress), out)

    return commit_by_counting


def _late_messages_truncate(original: Any) -> Any:
    def receive_entries(state: Any, message: Any, out: list[Any]) -> None:
        first = message.previous_position + 1
        if message.entries and state.log.base < first <= state.log.last:
            out.append(state.write(first, ()))
            state.matched, state.pending = min(state.matched, first - 1), []
        original(state, message, out)

    return receive_entries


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
        "raft: entries are acknowledged without a record",
        "A follower forgets in a crash what it has acknowledged (Raft §3.8).",
        _APPEND,
        _unrecorded,
        (ConformanceHunt("raft", "adversary", 3), Schedules("raft", CRASHES, 3)),
    ),
    Mutant(
        "raft: acknowledgements overtake the disk",
        "A follower acknowledges entries that are not on its disk yet (Raft §3.8).",
        _APPEND,
        rewriting("out.append(Send(", "out.insert(0, Send("),
        fails(test_follower.test_the_acknowledgement_follows_the_record_of_the_entries),
    ),
    Mutant(
        "raft: an old entry is committed by counting",
        "An entry of an earlier term counts as committed when a quorum holds it (Raft §3.6.2; logcabin#44).",
        "bftkit_raft.commit:commit_by_counting",
        _by_counting,
        (
            ConformanceHunt("raft", "adversary", 3, story=_overwritten_on_a_majority),
            Schedules("raft", ROUGH, 3),
            *fails(test_replication.test_entries_of_earlier_terms_are_not_committed_by_counting),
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
        "bftkit_raft.replication:on_append_accepted",
        rewriting(" or message.term != state.term", ""),
        (
            ConformanceHunt("raft", "adversary", 5, story=_acknowledged_long_ago),
            *fails(test_replication.test_an_acknowledgement_of_an_earlier_term_counts_for_nothing),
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
        "raft: a conflicting entry stays until it is replaced",
        "A follower that refuses the replacement keeps its branch, so no election shows that it lacks an entry.",
        _RECEIVE,
        rewriting("if position <= state.log.last:", "if False:"),
        (GroupTest(test_discarding.test_a_stale_block_is_discarded_one_term_later_if_the_voters_have_another_branch),),
    ),
    Mutant(
        "raft: a late message truncates",
        "A message that was overtaken drops entries that came after it, decided ones too (Raft §3.5).",
        _RECEIVE,
        _late_messages_truncate,
        (Schedules("raft", ROUGH, 3), ConformanceHunt("raft", "adversary", 3)),
    ),
    Mutant(
        "raft: more is committed than matches",
        "A follower commits what the leader has committed, though its own log may differ there (Raft Fig. 3.1).",
        "bftkit_raft.commit:learn_commit",
        rewriting("leader_commit, state.matched", "leader_commit, state.log.last"),
        fails(test_follower.test_it_commits_what_is_the_leaders_and_no_more),
    ),
    Mutant(
        "raft: a follower counts copies of an old entry",
        "A follower commits an entry of an earlier term because it and the leader hold it (Raft Fig. 3.7).",
        "bftkit_raft.commit:learn_commit",
        rewriting(" and state.log.holds(state.matched, state.term)", ""),
        fails(test_follower.test_one_of_three_commits_an_entry_of_the_leaders_term_when_it_has_recorded_it),
    ),
    Mutant(
        "raft: two copies commit in any group",
        "A follower commits an entry although it and the leader are no quorum.",
        "bftkit_raft.commit:learn_commit",
        rewriting("is_quorum_with(state, state.leader) and ", ""),
        fails(test_follower.test_one_of_three_commits_an_entry_of_the_leaders_term_when_it_has_recorded_it),
    ),
    Mutant(
        "raft: pending entries are acknowledged",
        "A follower votes for blocks that its host has not validated, in entries that are not on its disk.",
        _APPEND,
        rewriting("AppendAccepted(state.term, state.matched)", "AppendAccepted(state.term, state.received)"),
        (ConformanceHunt("raft", "adversary", 3), Schedules("raft", ROUGH, 3)),
    ),
    Mutant(
        "raft: one validation counts for all pending blocks",
        "A follower votes for a block that its host refuses.",
        "bftkit_raft.follower:on_validated",
        rewriting("pending.entry.block == event.block", "True"),
        fails(test_follower.test_an_entry_waits_for_the_validation_of_its_block_and_of_earlier_ones),
    ),
    Mutant(
        "raft: the block after the commit index needs no validation",
        "A follower votes for a block that no quorum has validated.",
        _APPEND,
        rewriting("state.leader_commit - state.matched", "state.leader_commit + 1 - state.matched"),
        (ConformanceHunt("raft", "validation", 3),),
    ),
    Mutant(
        "raft: nothing is sent again",
        "What was lost on its way to a follower is never repeated.",
        "bftkit_raft.replication:on_append_rejected",
        rewriting("resume_at >= progress.next", "True"),
        fails(test_replication.test_the_next_heartbeat_reveals_a_lost_entry),
    ),
    Mutant(
        "raft: any acknowledgement ends a probe",
        "A leader sends its entries in a tight loop to a follower whose window is full.",
        "bftkit_raft.replication:on_append_accepted",
        rewriting("progress.match >= min(progress.next, state.log.last)", "progress.is_probing"),
        fails(test_replication.test_after_a_rejection_the_leader_sends_one_message_until_its_entries_are_acknowledged),
    ),
    Mutant(
        "raft: a term begins without an entry",
        "What a new leader finds in its log is committed only with the next block (Raft §6.4).",
        "bftkit_raft.election:become_leader",
        rewriting("append_entry(state, None, out)", "out.append(state.write(state.log.last + 1, ()))"),
        (ConformanceHunt("raft", "catches-up", 3), Schedules("raft", CALM, 3)),
    ),
    Mutant(
        "raft: blocks beyond the window",
        "A leader appends without waiting for a stable checkpoint.",
        "bftkit_raft.state:State.window_end",
        lambda original: property(lambda state: 4 * original.fget(state) + 64),
        (ConformanceHunt("raft", "adversary", 3), Schedules("raft", CRASHES, 3)),
    ),
    Mutant(
        "raft: withdrawn offers are appended",
        "A leader proposes blocks that its host has given up.",
        "bftkit_raft.replication:on_offers_withdrawn",
        rewriting("state.offers.clear()", "pass"),
        fails(test_replication.test_withdrawn_offers_are_not_appended),
    ),
    Mutant(
        "raft: validation is not requested",
        "A follower never appends a block, so nothing is committed.",
        _RECEIVE,
        rewriting("out.append(ValidateBlock(position, entry.block))", "pass"),
        (ConformanceHunt("raft", "under-loss", 3),),
    ),
    Mutant(
        "raft: repeated entries are pending twice",
        "A follower that waits for a validation appends retransmitted entries again, so its log diverges.",
        _RECEIVE,
        rewriting("position <= state.received", "position <= state.matched"),
        fails(test_follower.test_pending_entries_can_be_continued_and_repeated),
    ),
    Mutant(
        "raft: what matched the last leader matches the next",
        "A follower acknowledges and commits entries of a deposed leader as those of the new one (Raft §3.5).",
        "bftkit_raft.election:become_follower",
        _keeping("matched"),
        (ConformanceHunt("raft", "adversary", 3), Schedules("raft", ROUGH, 3)),
    ),
    Mutant(
        "raft: pending entries outlive their leader",
        "Entries of a deposed leader that waited for validation enter the log under the next one, and logs diverge.",
        "bftkit_raft.election:become_follower",
        _keeping("pending"),
        fails(test_follower.test_a_late_validation_appends_no_entry_of_an_earlier_leader),
    ),
)
"""All of them."""
