"""Variants of the Minimmit plugin that fork. Neither its invariants nor the guard's minimum view give them away."""

from collections.abc import Iterator
from contextlib import contextmanager

from msgspec.structs import replace

from bftkit.core.engine import EngineSpec, SigningRule
from tests.testing.conformance.forking import plugin

Change = tuple[str, ...]
"""A function's name, followed by pairs of old and new text."""


@contextmanager
def minimmit(*changes: Change) -> Iterator[EngineSpec]:
    with plugin("minimmit", *changes) as spec:
        rules = {kind: SigningRule(guarded=False, blank=rule.blank) for kind, rule in spec.signing.items()}
        yield replace(spec, signing=rules)


def _nullifies_if(condition: str) -> list[Change]:
    return [("nullifying:may_nullify", "view not in state.votes or", f"view not in state.votes or ({condition}) or")]


def _contradicted_if(condition: str) -> list[Change]:
    return [("nullifying:is_contradicted", "state.quorum.power_of(opponents) >= state.quorum.outweighing", condition)]


def _extends_if(condition: str) -> list[Change]:
    skipped = "skipped = range(round_of(block.justify) + 1, state.view)"
    return [("voting:may_extend", "return round_of(block.justify) >= state.gap", f"{skipped}; return {condition}")]


def _skips(condition: str) -> list[Change]:
    return _extends_if(f"all(view in state.nullifications or {condition} for view in skipped)")


def _restores(record: str) -> list[Change]:
    return [("recovery:restore", "_apply(state, record)", f"_apply(state, replace(record, {record}))")]


def _small_certificates_need(power: str, kind: str) -> list[Change]:
    lowered = f"({power} if {{0}}statement.kind == {kind!r} else {{1}}.quorum.outweighing)"
    return [
        (
            "views:on_vote",
            "state.quorum.outweighing",
            lowered.replace("quorum.faults", "state.quorum.faults").format("", "state"),
        ),
        (
            "validation:_small_problem",
            "context.quorum.outweighing",
            lowered.replace("quorum.faults", "context.quorum.faults").format("certificate.", "context"),
        ),
    ]


_CLOSED = "*(view for view, _ in record.votes), *record.nullified"
_POWER = "state.quorum.power_of"
_SMALL = "state.quorum.outweighing"
_COLLECTOR = "state.collector.tallies"

VARIANTS: dict[str, list[Change]] = {
    "a timeout nullifies after a vote": _nullifies_if("state.current.is_suspected"),
    "a timeout nullifies an earlier view after a vote": _nullifies_if("view < state.view"),
    "a timeout nullifies an old view after a vote": _nullifies_if("view < state.view - 2"),
    "a timeout and one nullify vote suffice": _nullifies_if("state.current.is_suspected and nullifiers(state, view)"),
    "a leader nullifies after its proposal": _nullifies_if(
        "state.current.is_suspected and state.context.leaders.leader(view - 1) == state.context.own"
    ),
    "a long wait nullifies after a vote": _nullifies_if("state.now > state.current.entered_at + 3_000"),
    "a peer in a later view contradicts": _nullifies_if(
        "view == state.view and state.current.is_suspected and state.quorum.reached_by_correct(state.reached) > view"
    ),
    "a vote for the child allows a nullify vote": _nullifies_if("view + 1 in state.votes"),
    "a nullified child allows a nullify vote": _nullifies_if("view + 1 in state.nullifications"),
    "f + 1 contradict": _contradicted_if("state.quorum.includes_correct(opponents)"),
    "a member contradicts twice": _contradicted_if(f"sum(state.quorum.powers[each] for each in opponents) >= {_SMALL}"),
    "members contradict, whatever their power": _contradicted_if(
        f"{_POWER}(opponents) >= {_SMALL} or len(set(opponents)) > 2 * ((state.quorum.members - 1) // 5)"
    ),
    "the next view's nullify votes contradict": _contradicted_if(
        f"{_POWER}(opponents + nullifiers(state, view + 1)) >= {_SMALL}"
    ),
    "the last view's nullify votes contradict": _contradicted_if(
        f"{_POWER}(opponents + nullifiers(state, view - 1)) >= {_SMALL}"
    ),
    "a suspicion counts as a contradiction": _contradicted_if(
        f"{_POWER}(opponents + [state.context.own] * state.current.is_suspected) >= {_SMALL}"
    ),
    "an equivocation contradicts": [
        ("views:on_vote", "return [ReportEq", "state.contested.add(statement.view); return [ReportEq")
    ],
    "a vote follows a nullify vote": [("recovery:_apply", _CLOSED, "*(view for view, _ in record.votes)")],
    "a late vote follows a nullify vote": [
        (
            "voting:vote",
            "or branch[-1].round <= state.closed_view",
            "",
            "node.round > state.closed_view",
            "node.round > state.closed_view or (node.round < state.view and node.round not in state.votes)",
        )
    ],
    "a vote for the child brings one for a nullified parent": [
        (
            "voting:vote",
            "node.round > state.closed_view",
            "node.round > state.closed_view or node.round in state.nullified - state.votes.keys()",
        )
    ],
    "a leader proposes after its nullify vote": [
        ("proposing:_branch_to_extend", "state.closed_view >= state.view", "state.view in state.votes")
    ],
    "a restart closes only the views with a vote": [
        (
            "recovery:restore",
            "state.unsaved = []",
            "state.unsaved = []; state.closed_view = max([state.finalized_view, *state.votes])",
        )
    ],
    "a nullification covers the view before it": [
        (
            "views:note_certificate",
            "state.nullifications[view] = certificate",
            "state.nullifications |= {each: certificate for each in (view - 1, view) if each > state.finalized_view}",
        )
    ],
    "a jump skips the views in between": [
        (
            "views:note_certificate",
            "state.view = view + 1",
            "state.nullifications |= dict.fromkeys(range(state.view, view), certificate); state.view = view + 1",
        )
    ],
    "a second proposal contradicts": [
        (
            "voting:on_proposal",
            "out = learn(state, block.justify)",
            "out = learn(state, block.justify); "
            "state.contested |= {block.round} if state.proposals.get(block.round, block) != block else set()",
        )
    ],
    "a validation answers after a nullify vote": [
        (
            "voting:on_block_validated",
            "state.current.validated.add(event.block)",
            "state.current.validated.add(event.block); "
            "state.closed_view -= state.closed_view == state.view and state.view not in state.votes",
        )
    ],
    "a restart forgets the nullify votes": _restores("nullified=()"),
    "a restart forgets the votes": _restores("votes=()"),
    "a restart keeps only the last vote": [
        (
            "recovery:restore",
            "state.unsaved = []",
            "state.unsaved = []; state.votes = dict([*state.votes.items()][-1:])",
        )
    ],
    "compaction loses the nullify votes": [("recovery:compact", "tuple(sorted(state.nullified))", "()")],
    "compaction loses the votes of earlier views": [
        ("recovery:compact", "state.votes.items()", "each for each in state.votes.items() if each[0] >= state.view")
    ],
    "a finalization forgets the later votes": [
        ("views:_finalize", "state.votes.items() if at > view", "state.votes.items() if at > view + 1")
    ],
    "a finalization reopens the view": [("views:_finalize", "max(state.closed_view, view)", "view")],
    "catching up forgets the votes": [
        ("recovery:on_caught_up", "state.tree.jump(event.proof)", "state.tree.jump(event.proof); state.votes = {}")
    ],
    "a checkpoint forgets the votes": [("recovery:on_checkpoint_stable", "return []", "state.votes = {}; return []")],
    "only the last skipped view is checked": _skips("view < state.view - 1"),
    "only the first skipped view is checked": _skips("view > skipped[0]"),
    "the first skipped view is not checked": _skips("view == skipped[0]"),
    "only eight skipped views are checked": _skips("view < state.view - 8"),
    "any nullification covers the gap": _extends_if(
        "not skipped or any(view in state.nullifications for view in skipped)"
    ),
    "a notarization lets a view be skipped": _skips("view in state.notarizations"),
    "an unknown view may be skipped": _skips("state.finalized_view < view not in state.notarizations"),
    "a view may be skipped on f + 1 nullify votes": _skips(
        f"(tally := {_COLLECTOR}.get(('nullify', view))) and tally.power(bytes(32)) >= state.quorum.weak"
    ),
    "2f nullify a view": _small_certificates_need("max(1, 2 * quorum.faults)", "nullify"),
    "2f notarize a block": _small_certificates_need("max(1, 2 * quorum.faults)", "vote"),
    "check accepts f + 1 signatures": [("validation:_small_problem", "quorum.outweighing", "quorum.weak")],
    "a parent needs no notarization": [
        ("validation:_block_problem", "_small_problem", "lambda *_: None"),
    ],
    "two thirds finalize": [
        (
            "views:_is_finalization",
            "is_quorum(certificate.signers)",
            "power_of(certificate.signers) >= state.quorum.quorum - state.quorum.faults",
        ),
        ("validation:commit_problem", "[VOTE_KIND])", "[VOTE_KIND], _small_problem)"),
    ],
    "a notarization proves a commit": [("validation:commit_problem", "[VOTE_KIND])", "[VOTE_KIND], _small_problem)")],
}
