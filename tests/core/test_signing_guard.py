"""What may be signed. Each rule has a test that fails without it."""

import pytest
from hypothesis import given, strategies as st

from bftkit.core.engine import SigningRule
from bftkit.core.signing_guard import SigningGuard, StepRecord
from bftkit.core.statement import Statement

RULES = {
    "prepare": SigningRule(guarded=True, raises_floor=0),
    "vote": SigningRule(),
    "leave": SigningRule(guarded=False, raises_floor=1),
    "lead": SigningRule(guarded=False),
}
A, B = b"a" * 32, b"b" * 32


def test_one_content_for_a_slot():
    guard = SigningGuard(RULES)
    assert guard.admit(Statement("vote", 1, 5, A)) is None
    assert guard.admit(Statement("vote", 1, 5, A)) is None
    problem = guard.admit(Statement("vote", 1, 5, B))
    assert problem is not None and "conflicting statement" in problem
    for other in (Statement("vote", 2, 5, B), Statement("vote", 1, 6, B), Statement("lead", 1, 5, B)):
        assert guard.admit(other) is None


def test_the_same_again_is_no_news():
    guard = SigningGuard(RULES)
    statement = Statement("vote", 1, 5, A)
    assert guard.is_new(statement)
    guard.admit(statement)
    assert not guard.is_new(statement)


def test_leaving_a_view_forbids_votes_in_it_and_below():
    guard = SigningGuard(RULES)
    assert guard.admit(Statement("leave", 2, 0, A)) is None
    assert guard.min_view == 3
    for view in (0, 1, 2):
        assert guard.admit(Statement("vote", view, 5, A)) is not None
        assert len(guard) == 1
    assert guard.admit(Statement("vote", 3, 5, A)) is None


def test_a_vote_that_joins_a_view_forbids_votes_in_earlier_ones():
    guard = SigningGuard(RULES)
    assert guard.admit(Statement("prepare", 4, 1, A)) is None
    assert guard.admit(Statement("vote", 4, 1, A)) is None
    assert guard.admit(Statement("vote", 3, 2, A)) is not None


def test_nothing_lowers_the_floor():
    guard = SigningGuard(RULES)
    guard.admit(Statement("leave", 6, 0, A))
    assert guard.admit(Statement("leave", 3, 0, A)) is not None
    assert guard.min_view == 7
    loose = SigningGuard({"give up": SigningRule(guarded=False, raises_floor=0)})
    loose.admit(Statement("give up", 6, 9, A))
    assert loose.admit(Statement("give up", 3, 8, A)) is not None
    assert loose.min_view == 6


def test_what_was_signed_may_be_said_again_below_the_floor():
    guard = SigningGuard(RULES)
    guard.admit(Statement("vote", 1, 5, A))
    guard.admit(Statement("leave", 1, 0, A))
    assert guard.admit(Statement("vote", 1, 5, A)) is None
    assert guard.admit(Statement("vote", 1, 5, B)) is not None


def test_what_is_not_guarded_is_signed_in_any_view():
    guard = SigningGuard(RULES)
    guard.admit(Statement("leave", 6, 0, A))
    assert guard.admit(Statement("lead", 1, 9, A)) is None
    assert guard.admit(Statement("lead", 1, 9, B)) is not None


def test_a_kind_without_a_rule_is_guarded():
    guard = SigningGuard(RULES)
    guard.admit(Statement("leave", 6, 0, A))
    assert guard.admit(Statement("novelty", 1, 9, A)) is not None


def test_nothing_is_signed_at_or_below_a_stable_checkpoint():
    guard = SigningGuard(RULES)
    guard.admit(Statement("vote", 0, 7, A))
    guard.stable(8)
    for position in (1, 7, 8):
        assert guard.admit(Statement("vote", 0, position, B)) is not None
        assert guard.admit(Statement("lead", 0, position, B)) is not None
    assert guard.admit(Statement("vote", 0, 9, B)) is None
    guard.stable(4)
    assert guard.low_watermark == 8


def test_a_stable_checkpoint_frees_memory_above_it_nothing():
    guard = SigningGuard(RULES)
    for position in range(1, 11):
        guard.admit(Statement("vote", 0, position, A))
    guard.stable(8)
    assert len(guard) == 2
    assert guard.admit(Statement("vote", 0, 9, B)) is not None


def test_what_was_forgotten_without_a_position_is_not_signed_anew():
    guard = SigningGuard(RULES)
    assert guard.admit(Statement("lead", 1, 0, A)) is None
    guard.admit(Statement("leave", 4, 0, A))
    guard.stable(8)
    assert guard.admit(Statement("lead", 1, 0, B)) is not None


def test_a_restart_restores_what_the_records_say():
    guard = SigningGuard(RULES)
    first = Statement("vote", 1, 5, A)
    guard.admit(first)
    record = StepRecord((), False, guard.min_view, guard.low_watermark, guard.record_step([], [first]).signed)
    guard.admit(Statement("leave", 2, 0, A))
    guard.stable(4)
    second = StepRecord((), False, guard.min_view, guard.low_watermark, ())
    later = SigningGuard(RULES)
    later.restore(record)
    assert later.admit(Statement("vote", 1, 5, B)) is not None
    later.restore(second)
    assert (later.min_view, later.low_watermark) == (3, 4)
    later.restore(record)
    assert (later.min_view, later.low_watermark) == (3, 4), "an older record lowers nothing"


def test_a_record_that_replaces_earlier_ones_is_complete():
    guard = SigningGuard(RULES)
    votes = [Statement("vote", 0, position, A) for position in (1, 2, 9)]
    assert not any(map(guard.admit, votes))
    early = guard.record_step([], votes)
    guard.stable(8)
    whole = guard.compact(None)
    later = SigningGuard(RULES)
    later.restore(early)
    later.restore(whole)
    assert later.compact(None) == whole
    assert len(later) == 1


STATEMENTS = st.builds(
    Statement,
    st.sampled_from([*RULES, "novelty"]),
    st.integers(0, 4),
    st.integers(0, 6),
    st.sampled_from([A, B]),
)
EVENTS = st.one_of(STATEMENTS, st.integers(1, 5), st.sampled_from(["restart", "replace"]))


@given(st.lists(EVENTS, max_size=60))
def test_no_history_signs_two_contents_or_votes_below_a_view_that_was_joined(history):
    guard = SigningGuard(RULES)
    records: list[StepRecord] = []
    signed: dict[tuple[str, int, int], bytes] = {}
    joined = 0
    for event in history:
        if event == "restart":
            guard = SigningGuard(RULES)
            for record in records:
                guard.restore(record)
        elif event == "replace":
            records.append(guard.compact(None))
        elif isinstance(event, int):
            guard.stable(event)
            records.append(StepRecord((), False, guard.min_view, guard.low_watermark, ()))
        elif guard.admit(event) is None:
            assert signed.setdefault(event.slot, event.content) == event.content
            rule = RULES.get(event.kind, SigningRule())
            if event.slot not in {(s.kind, s.view, s.position) for record in records for s in record.signed}:
                assert not rule.guarded or event.view >= joined
            if rule.raises_floor is not None:
                joined = max(joined, event.view + rule.raises_floor)
            records.append(guard.record_step([], [event]))


@pytest.mark.parametrize("position", [0, 3])
def test_restoring_in_any_prefix_never_forgets_what_was_written(position):
    guard = SigningGuard(RULES)
    guard.restore(StepRecord((), False, 2, 0, guard.record_step([], [Statement("vote", 2, position, A)]).signed))
    assert guard.admit(Statement("vote", 2, position, B)) is not None
    assert guard.admit(Statement("vote", 2, position, A)) is None


# --- A minimum view for each position ---------------------------------------------------------------------------------

LOCAL_RULES = {
    "prevote": SigningRule(raises_floor=0, per_position=True),
    "propose": SigningRule(per_position=True),
    "skip": SigningRule(raises_floor=2, per_position=True),
    "leave": RULES["leave"],
}


def restarted(guard: SigningGuard) -> SigningGuard:
    later = SigningGuard(LOCAL_RULES)
    later.restore(guard.compact(None))
    return later


def test_no_earlier_round_is_signed_at_the_same_position():
    guard = SigningGuard(LOCAL_RULES)
    assert guard.admit(Statement("prevote", 3, 5, A)) is None
    for kind in ("prevote", "propose"):
        problem = guard.admit(Statement(kind, 2, 5, A))
        assert problem == f"cannot sign {kind} in view 2 after joining view 3 at position 5"
    assert guard.admit(Statement("propose", 3, 5, A)) is None


def test_a_kind_without_the_rule_is_bound_by_the_minimum_view_of_its_position_and_then_forgotten():
    guard = SigningGuard(LOCAL_RULES)
    assert guard.admit(Statement("undeclared", 0, 5, A)) is None
    assert guard.admit(Statement("prevote", 3, 5, A)) is None
    guard.compact(None)
    assert len(guard) == 1
    for same in (guard, restarted(guard)):
        problem = same.admit(Statement("undeclared", 0, 5, B))
        assert problem == "cannot sign undeclared in view 0 after joining view 3 at position 5"
        assert same.admit(Statement("undeclared", 0, 6, B)) is None


def test_rounds_restart_at_each_position():
    guard = SigningGuard(LOCAL_RULES)
    for view, position in ((3, 5), (0, 6), (0, 4)):
        assert guard.admit(Statement("prevote", view, position, A)) is None
    assert (guard.min_view, guard.min_view_at(5), guard.min_view_at(6)) == (0, 3, 0)


def test_a_statement_without_a_position_uses_the_minimum_view_of_the_member():
    guard = SigningGuard(LOCAL_RULES)
    assert guard.admit(Statement("prevote", 3, 0, A)) is None
    assert guard.min_view == 3
    assert restarted(guard).admit(Statement("prevote", 2, 0, A)) is not None
    assert guard.admit(Statement("prevote", 0, 1, A)) is None


def test_a_restart_restores_the_minimum_view_of_each_position_from_records_in_any_order():
    guard = SigningGuard(LOCAL_RULES)
    for statement in (Statement("skip", 2, 5, A), Statement("prevote", 1, 5, A)):
        guard.restore(StepRecord((), False, 0, 0, guard.record_step([], [statement]).signed))
    assert guard.admit(Statement("prevote", 3, 5, A)) is not None
    assert guard.admit(Statement("prevote", 4, 5, A)) is None


def test_a_stable_checkpoint_deletes_only_the_minimum_views_up_to_it():
    guard = SigningGuard(LOCAL_RULES)
    for position in (8, 9):
        guard.admit(Statement("prevote", 3, position, A))
    guard.stable(8)
    for each in (guard, restarted(guard)):
        assert (each.min_view_at(8), each.min_view_at(9)) == (0, 3)
        assert all(each.admit(Statement("prevote", 2, position, A)) for position in (8, 9))


def test_forgetting_abandoned_views_keeps_the_slot_that_set_the_minimum_view():
    guard = SigningGuard(LOCAL_RULES)
    for kind, view, position in (("prevote", 0, 5), ("skip", 3, 5), ("prevote", 0, 6), ("leave", 9, 0)):
        assert guard.admit(Statement(kind, view, position, A)) is None
    guard.compact(None)
    assert len(guard) == 3
    for each in (guard, restarted(guard)):
        assert all(each.admit(Statement("prevote", *slot, B)) for slot in ((0, 5), (4, 5), (0, 6)))


LOCAL_STATEMENTS = st.builds(
    Statement, st.sampled_from([*LOCAL_RULES]), st.integers(0, 5), st.integers(0, 3), st.sampled_from([A, B])
)


@given(st.lists(LOCAL_STATEMENTS | st.integers(1, 2) | st.sampled_from(["restart", "forget"]), max_size=60))
def test_restarts_and_forgetting_change_no_answer_to_a_new_statement(history):
    guard, original = SigningGuard(LOCAL_RULES), SigningGuard(LOCAL_RULES)
    for event in history:
        if event == "restart":
            guard = restarted(guard)
        elif event == "forget":
            guard.compact(None)
        elif isinstance(event, int):
            guard.stable(event)
            original.stable(event)
        elif original.is_new(event):
            assert (guard.admit(event) is None) is (original.admit(event) is None)


def test_forgetting_abandoned_views_keeps_the_slots_that_no_minimum_view_protects():
    guard = SigningGuard(RULES)
    for kind, view, position in (("lead", 1, 5), ("vote", 1, 5), ("leave", 9, 0)):
        assert guard.admit(Statement(kind, view, position, A)) is None
    guard.compact(None)
    assert len(guard) == 2
    assert all(guard.admit(Statement(kind, 1, 5, B)) for kind in ("lead", "vote"))


def test_compaction_bounds_the_slots_through_any_number_of_views_without_a_checkpoint():
    guard = SigningGuard(RULES)
    for view in range(100):
        assert not any(guard.admit(Statement(kind, view, 0, A)) for kind in ("lead", "vote", "leave"))
    assert {slot.view for slot in guard.compact(None).signed} == {99}
    assert all(guard.admit(Statement(kind, 98, 0, B)) for kind in ("lead", "vote", "leave"))


def test_a_blank_statement_closes_its_view_but_is_signed_in_any_view():
    rules = RULES | {"skip": SigningRule(raises_floor=1, blank=True)}
    guard = SigningGuard(rules)
    late, early = Statement("skip", 7, 0, bytes(32)), Statement("skip", 2, 0, bytes(32))
    assert guard.is_new(late) and guard.admit(late) is None
    restarted = SigningGuard(rules)
    restarted.restore(guard.record_step([], [late]))
    for each in (guard, restarted):
        assert not each.is_new(late) and not each.is_new(early)
        assert each.admit(early) is None
        assert "after joining view 8" in each.admit(Statement("vote", 7, 0, A))
        assert "has a position or a content" in each.admit(Statement("skip", 3, 0, A))
        assert "has a position or a content" in each.admit(Statement("skip", 3, 1, bytes(32)))
    assert len(guard) == 0
