"""The rules for members that are away or far behind, broken on purpose."""

from tests.mutants.runner import GroupTest, Mutant, fails, rewriting
from tests.plugins import test_lagging_member
from tests.plugins.hotstuff import test_members_away, test_pacemaker

MUTANTS = (
    Mutant(
        "hotstuff: blocks are committed however far a member lags",
        "A member that gets no checkpoint keeps every position that its group decides.",
        "bftkit_hotstuff.commit:decide",
        rewriting(" or state.is_left_behind", ""),
        (GroupTest(test_lagging_member.test_the_records_are_bounded_and_the_member_rejoins, ("hotstuff", "steady")),),
    ),
    Mutant(
        "hotstuff: rounds time out however far a member lags",
        "A member that gets no checkpoint keeps a record of every round that fails.",
        "bftkit_hotstuff.pacemaker:time_out",
        rewriting(" or state.is_left_behind", ""),
        fails(test_pacemaker.test_a_replica_that_is_left_behind_records_nothing_until_its_window_moves),
    ),
    Mutant(
        "hotstuff: a replica follows each member that gives up a round",
        "A Byzantine member can hurry only n rounds between two commits.",
        "bftkit_hotstuff.pacemaker:skip_round",
        rewriting(" and may_hurry", ""),
        fails(test_members_away.test_a_member_that_gives_up_every_round_is_followed_for_n_rounds),
    ),
)
"""All of them."""
