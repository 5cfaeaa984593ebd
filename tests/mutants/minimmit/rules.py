"""Minimmit's rules, broken on purpose."""

from tests.chain.progress import test_fault_bound
from tests.mutants.runner import GroupTest, Mutant, fails, rewriting
from tests.plugins.minimmit import test_rules as rules

MUTANTS = (
    Mutant(
        "minimmit: a notarization commits",
        "Votes of 2f + 1 finalize a block.",
        "bftkit_minimmit.views:_is_finalization",
        rewriting(" and state.quorum.is_quorum(certificate.signers)", ""),
        fails(rules.test_three_votes_end_the_view_and_five_commit),
    ),
    Mutant(
        "minimmit: f + 1 votes end a view",
        "A certificate needs only one correct signer.",
        "bftkit_minimmit.views:on_vote",
        rewriting("state.quorum.outweighing", "state.quorum.weak"),
        fails(rules.test_three_votes_end_the_view_and_five_commit),
    ),
    Mutant(
        "minimmit: a vote after a vote to skip",
        "A vote to skip a view does not close it.",
        "bftkit_minimmit.recovery:_apply",
        rewriting(", *record.nullified]", "]"),
        fails(rules.test_no_vote_follows_a_vote_to_skip),
    ),
    Mutant(
        "minimmit: a voter times out",
        "A member that has voted skips the view without a contradiction.",
        "bftkit_minimmit.nullifying:is_contradicted",
        lambda original: lambda state, view: state.current.is_suspected or original(state, view),
        fails(rules.test_a_timeout_gives_up_the_earlier_views_without_an_own_vote),
    ),
    Mutant(
        "minimmit: an opponent counts twice",
        "A member that has voted for a rival and to skip the view is two opponents.",
        "bftkit_minimmit.nullifying:is_contradicted",
        rewriting("state.quorum.power_of(opponents)", "len(opponents)"),
        fails(rules.test_a_voter_skips_the_view_only_when_three_members_contradict_it),
    ),
    Mutant(
        "minimmit: a block skips any view",
        "A block gets votes although a view since its parent is not nullified.",
        "bftkit_minimmit.voting:may_extend",
        lambda original: lambda state, block: True,
        fails(rules.test_a_block_may_skip_only_nullified_views),
    ),
    Mutant(
        "minimmit: ancestors are not validated",
        "A vote finalizes ancestors that only two fifths have accepted.",
        "bftkit_minimmit.voting:_voted_length",
        lambda original: lambda state, branch: max(0, len(branch) - 1),
        fails(rules.test_a_refused_ancestor_keeps_a_member_from_voting),
    ),
    Mutant(
        "minimmit: a notarization proves a commit",
        "A peer's log needs only the votes of 2f + 1.",
        "bftkit_minimmit.validation:commit_problem",
        rewriting("[VOTE_KIND]", "[VOTE_KIND], _small_problem"),
        fails(rules.test_only_a_finalization_proves_a_commit),
    ),
    Mutant(
        "minimmit: a compaction drops the votes",
        "After a restart, a member skips a view in which it has voted.",
        "bftkit_minimmit.recovery:compact",
        rewriting("tuple(state.votes.items())", "()"),
        fails(rules.test_a_restart_keeps_a_vote, True),
    ),
    Mutant(
        "minimmit: only the current view is nullified",
        "Every leader must extend a notarized block that most validators refuse.",
        "bftkit_minimmit.nullifying:nullify",
        rewriting("*sorted(earlier), state.view", "state.view,"),
        (GroupTest(test_fault_bound.test_a_block_that_two_fifths_notarize_and_the_rest_refuses_is_given_up, (1,)),),
    ),
)
"""All of them."""
