"""Two mutants for each threshold of voting power: one counts members, and one is off by one.

A row of `THRESHOLDS` quotes the code and puts braces around the expressions that supply the threshold. A mutant passes
those expressions through `by_heads` or `off_by_one`. `tests/mutants/test_thresholds.py` checks that no row is missing.
"""

import re
from collections.abc import Callable
from types import SimpleNamespace
from typing import Any

import msgspec

from bftkit.core.engine import EngineContext
from bftkit.core.quorum import FaultModel, Quorum
from bftkit.core.votes import VoteTally
from tests.mutants.runner import Mutant, fails, rewriting
from tests.thresholds import (
    test_core as core,
    test_hotstuff as hotstuff,
    test_minimmit as minimmit,
    test_pbft as pbft,
    test_raft as raft,
    test_templates as templates,
)

SIMPLEX = "tests.testing.template.simplex:simplex_spec"
FIXED_LEADER = "tests.testing.template.fixed_leader:fixed_leader_spec"


class Threshold(msgspec.Struct, frozen=True):
    """One place that compares voting power with a threshold."""

    target: str
    code: str
    """A quotation that occurs once in the target. An ellipsis separates several quotations."""
    test: Callable[[], None]
    """The test that catches both mutants."""
    off: tuple[str, str] | None = None
    """The edit that is off by one in the harmful direction, where `off_by_one` does not apply."""
    heads: tuple[str, str] | None = None
    """The edit that counts members, where `by_heads` does not apply."""


def by_heads(holder: Any) -> Any:
    """Return a quorum, tally or context in which every power is 1."""

    def change(quorum: Quorum) -> Quorum:
        is_byzantine = quorum == Quorum.of(FaultModel.BYZANTINE, quorum.powers)
        return Quorum.of(FaultModel.BYZANTINE if is_byzantine else FaultModel.CRASH, quorum.members)

    return _changed(holder, change)


def off_by_one(holder: Any) -> Any:
    """Return a quorum, tally or context that demands one unit less and tolerates one unit more."""

    def change(quorum: Quorum) -> Quorum:
        steps = {"quorum": -1, "weak": -1, "max_signers": -1, "faults": 1, "max_faulty": 1}
        return msgspec.structs.replace(quorum, **{name: getattr(quorum, name) + step for name, step in steps.items()})

    return _changed(holder, change)


def _changed(holder: Any, change: Callable[[Quorum], Quorum]) -> Any:
    if isinstance(holder, EngineContext):  # with only the fields that the check of a certificate reads
        return SimpleNamespace(quorum=change(holder.quorum))
    if isinstance(holder, VoteTally):
        tally = VoteTally(change(holder._quorum))
        for signer, (statement, signature) in holder._votes.items():
            tally.add(signer, statement, signature)
        return tally
    return change(holder)


def _computed(code: str, test: Callable[[], None], heads: str, off: str) -> Threshold:
    """Return the row for a threshold that `Quorum.of` computes."""
    return Threshold("bftkit.core.quorum:Quorum.of", code, test, heads=(code, heads), off=(code, off))


def _in(module: str, *rows: tuple[Any, ...]) -> list[Threshold]:
    return [Threshold(f"{module}:{name}", *rest) for name, *rest in rows]


# fmt: off
THRESHOLDS = [
    _computed("(total - 1) // 3", core.test_tolerated_byzantine_members, "(len(powers) - 1) // 3", "(total + 2) // 3"),
    _computed("(total + faults) // 2 + 1", core.test_a_quorum, "2 * len(powers) // 3 + 1", "(total + faults) // 2"),
    _computed("faults + 1", core.test_a_set_with_a_correct_member, "(len(powers) + 2) // 3", "faults"),
    _computed("(total - 1) // 2", core.test_tolerated_crashes, "(len(powers) - 1) // 2", "(total + 1) // 2"),
    _computed("total // 2 + 1", core.test_a_majority, "len(powers) // 2 + 1", "total // 2"),
    _computed("ceil(total * bound) - 1", core.test_the_thresholds_of_a_lower_bound,
              "ceil(len(powers) * bound) - 1", "ceil(total * bound)"),
    _computed("total - faults", core.test_the_thresholds_of_a_lower_bound,
              "len(powers) - faults", "total - faults - 1"),
    _computed("bisect_right(lightest, faults)", core.test_the_lightest_members_may_be_faulty_together,
              "(len(powers) - 1) // 3", "bisect_left(lightest, faults)"),
    _computed("bisect_left(lightest, quorum) + 1", core.test_the_lightest_members_need_the_most_signatures,
              "2 * len(powers) // 3 + 1", "bisect_left(lightest, quorum)"),
    *_in(
        "bftkit.core.quorum",
        ("Quorum.is_quorum", "{self}.power_of(members) >= {self}.quorum", core.test_a_quorum),
        ("Quorum.includes_correct", "{self}.power_of(members) >= {self}.weak", core.test_a_set_with_a_correct_member),
        ("Quorum.is_supermajority", "3 * self.power_of(members) > 2 * sum(self.powers)", core.test_a_supermajority,
         ("> 2 *", ">= 2 *"),
         ("self.power_of(members) > 2 * sum(self.powers)", "len(set(members)) > 2 * self.members")),
        ("Quorum.outweighing", "2 * self.faults + 1", core.test_the_correct_members_outweigh_the_faulty_ones,
         ("2 * self.faults + 1", "2 * self.faults"), ("2 * self.faults + 1", "2 * self.members // 3 + 1")),
        ("Quorum.tolerates", "{self}.power_of(members) <= {self}.faults", core.test_tolerated_byzantine_members),
        ("Quorum.reached_by_quorum", "{self}._reached(values, {self}.quorum)",
         core.test_the_value_that_a_quorum_has_reached),
        ("Quorum.reached_by_correct", "{self}._reached(values, {self}.weak)",
         core.test_the_value_that_a_correct_member_has_reached),
    ),
    *_in(
        "bftkit.core.votes",
        ("VoteTally.includes_correct", "{self}._powers.get(content, 0) >= {self}._quorum.weak",
         core.test_a_tally_includes_a_correct_voter),
        ("VoteTally.certificate", "{self}._powers.get(content, 0) < {quorum}.quorum",
         core.test_a_tally_builds_a_certificate),
        ("VoteTally.certificate", "{quorum}.max_signers",
         core.test_a_tally_leaves_out_only_signatures_that_no_quorum_needs),
    ),
    *_in(
        "bftkit.core.certificate",
        ("signers_problem", "{quorum}.powers, {quorum}.quorum", core.test_the_signers_of_a_certificate),
        ("certificate_problem", "{quorum}.powers, {quorum}.quorum", core.test_a_certificate),
    ),
    Threshold("bftkit.core.chained_block:quorum_problem", "certificate_problem(certificate, {context.quorum})",
              core.test_the_certificate_of_a_block),

    *_in(
        "bftkit_raft.election",
        ("on_vote", "{state.context.quorum}.is_quorum", raft.test_a_candidate_wins),
        ("discard_uncommitted", "{state.context.quorum}.reached_by_quorum", raft.test_a_new_leader_keeps_an_entry),
    ),
    *_in(
        "bftkit_raft.pre_vote",
        ("must_join", "{state.context.quorum}.is_quorum", raft.test_a_member_stays_content),
        ("on_pre_vote", "{state.context.quorum}.is_quorum", raft.test_the_candidacy_begins),
        ("on_repeat", "{state.context.quorum}.is_quorum", raft.test_the_candidacy_goes_on),
        ("possible_winners", "{state.context.quorum}.is_quorum", raft.test_a_log_can_win),
    ),
    Threshold("bftkit_raft.commit:commit_by_counting", "{state.context.quorum}.reached_by_quorum",
              raft.test_a_leader_commits),
    Threshold("bftkit_raft.commit:is_quorum_with", "{state.context.quorum}.is_quorum", raft.test_a_follower_commits),

    *_in(
        "bftkit_pbft.normal_case",
        ("vote", "{slot.prepares}.certificate(", pbft.test_a_proposal_is_prepared),
        ("decide", "{slot.commits}.certificate(", pbft.test_a_proposal_is_decided),
    ),
    Threshold("bftkit_pbft.view_change:join_higher_view", "{state.quorum}.reached_by_correct",
              pbft.test_suspicions_end_a_view),
    *_in(
        "bftkit_pbft.new_view",
        ("make_new_view", "{state.quorum}.is_quorum", pbft.test_the_new_primary_starts_its_view),
        ("make_new_view", "{state.quorum}.max_signers", pbft.test_a_new_view_names_enough_light_members),
    ),
    *_in(
        "bftkit_pbft.validation",
        ("_view_change_problem", "checkpoint_problem(message.checkpoint, {context.quorum})",
         pbft.test_a_checkpoint_is_valid),
        ("_prepared_problem", "certificate_problem(proof.certificate, {context.quorum})",
         pbft.test_a_prepared_certificate_is_valid),
        ("_new_view_problem", "{context.quorum}.is_quorum", pbft.test_a_new_view_is_valid),
        ("commit_problem", "certificate_problem(certificate, {context.quorum})",
         pbft.test_a_commit_proof_is_valid),
    ),
    Threshold("bftkit_pbft.state:State.leader", "{self.quorum}.reached_by_quorum",
              pbft.test_the_engine_names_the_new_primary),

    Threshold("bftkit_minimmit.state:State.__init__",
              "self.quorum: Quorum = {context.quorum}…CertificateCollector({context.quorum})",
              minimmit.test_votes_notarize_and_finalize,
              off=("Collector(context.quorum)", "Collector(context.quorum.requiring(context.quorum.quorum + 1))")),
    *_in(
        "bftkit_minimmit.views",
        ("on_vote", "{state.quorum}.outweighing", minimmit.test_votes_notarize_and_finalize,
         ("quorum.outweighing", "quorum.outweighing - 1")),
        ("_is_finalization", "{state.quorum}.is_quorum", minimmit.test_a_certificate_notarizes_and_finalizes),
        ("leader", "{state.quorum}.reached_by_quorum", minimmit.test_a_quorum_has_come_near),
    ),
    *_in(
        "bftkit_minimmit.nullifying",
        ("is_contradicted", "{state.quorum}.power_of", minimmit.test_a_vote_is_contradicted,
         ("quorum.outweighing", "quorum.outweighing - 1")),
        ("joins_timeout", "{state.quorum}.includes_correct", minimmit.test_a_member_joins_a_timeout),
    ),
    *_in(
        "bftkit_minimmit.validation",
        ("_small_problem", "certificate_problem(certificate, {context.quorum}.requiring",
         minimmit.test_a_certificate_notarizes_and_finalizes, ("quorum.outweighing", "quorum.outweighing - 1")),
        ("commit_problem", "qc_problem({context}", minimmit.test_a_commit_proof_is_valid),
    ),

    Threshold("bftkit_hotstuff.state:initial_state", "CertificateCollector({context.quorum}",
              hotstuff.test_votes_form_a_qc),
    *_in(
        "bftkit_hotstuff.pacemaker",
        ("count_timeouts", "{state.quorum}.includes_correct", hotstuff.test_a_replica_joins_a_timeout),
        ("count_timeouts", "{state.quorum}.is_quorum", hotstuff.test_timeouts_form_a_tc),
        ("count_timeouts", "{state.quorum}.max_signers", hotstuff.test_a_tc_holds_enough_light_members),
    ),
    *_in(
        "bftkit_hotstuff.validation",
        ("certificate_problem", "qc_problem({context}", hotstuff.test_a_qc_is_valid),
        ("timeout_certificate_problem", "{context.quorum}.is_quorum", hotstuff.test_a_tc_is_valid),
    ),
    Threshold("bftkit_hotstuff.certificates:Ed25519Certificates.problem", "quorum_problem({context}",
              hotstuff.test_a_qc_is_valid),

    Threshold(SIMPLEX, "CertificateCollector({context.quorum}", templates.test_simplex_ends_a_view),
    Threshold(SIMPLEX, "qc_problem({context}, certificate, get_args", templates.test_simplex_accepts_a_certificate),
    Threshold(SIMPLEX, "qc_problem({context}, block.justify", templates.test_simplex_accepts_the_parent_of_a_block),
    Threshold(SIMPLEX, 'qc_problem({context}, certificate, ["finalize"]',
              templates.test_simplex_accepts_a_commit_proof),
    Threshold(FIXED_LEADER, "{self.context.quorum}.is_quorum", templates.test_the_fixed_leader_decides),
]
# fmt: on

EQUIVALENT = {
    "bftkit.core.votes:CertificateCollector.add": "It only calls `VoteTally.certificate`; each user has its own row.",
    "bftkit_minimmit.validation:check": "It passes `_small_problem`, which has its own row.",
    "bftkit_minimmit.validation:_block_problem": "Likewise.",
    "bftkit_minimmit.config:check_group": "It decides no vote. The rules' tests list the groups that it refuses.",
}
"""Functions that name a threshold but have no mutants of their own, with the reason."""


def unmarked(code: str) -> str:
    """Return a quotation as it is in the source."""
    return re.sub(r"[{}]", "", code)


def _edits(code: str, change: Callable[[Any], Any]) -> list[tuple[str, str]]:
    call = rf"__import__('importlib').import_module('{__name__}').{change.__name__}(\1)"
    return [(unmarked(part), re.sub(r"\{(.*?)\}", call, part)) for part in code.split("…")]


def _editing(target: str, edits: list[tuple[str, str]]) -> Callable[[Any], Any]:
    if target in (SIMPLEX, FIXED_LEADER):
        return lambda original: lambda *others: original(*others, *edits)
    rewrite = rewriting(*(text for edit in edits for text in edit))
    # The source of a property or a class method includes its decorator.
    return lambda original: rewrite(getattr(original, "fget", None) or getattr(original, "__func__", original))


def _mutants_of(row: Threshold) -> list[Mutant]:
    place = f"{row.target.rpartition('.')[2] if row.target.startswith('tests') else row.target} `{unmarked(row.code)}`"
    variants = (
        ("counts members", "A threshold is an amount of voting power.", row.heads, by_heads),
        ("is off by one", "A threshold is exact.", row.off, off_by_one),
    )
    return [
        Mutant(
            f"threshold: {place} {name}",
            breaks,
            row.target,
            _editing(row.target, [edit] if edit else _edits(row.code, change)),
            fails(row.test),
        )
        for name, breaks, edit, change in variants
    ]


MUTANTS = [mutant for row in THRESHOLDS for mutant in _mutants_of(row)]
