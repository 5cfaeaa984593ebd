"""The rules for members that are away or far behind, broken on purpose."""

from tests.mutants.runner import GroupTest, Mutant, fails, rewriting
from tests.plugins import test_lagging_member
from tests.plugins.pbft import test_left_behind, test_members_away

MUTANTS = (
    Mutant(
        "pbft: view changes are followed however far a member lags",
        "A member that gets no checkpoint keeps another window of positions for each view.",
        "bftkit_pbft.state:State.is_left_behind",
        lambda original: property(lambda self: False),
        (GroupTest(test_lagging_member.test_the_records_are_bounded_and_the_member_rejoins, ("pbft", "changing")),),
    ),
    Mutant(
        "pbft: no records are compacted below the low water mark",
        "A slow member never trims its log while views change.",
        "bftkit_pbft.checkpointing:on_stable",
        rewriting("replaces_earlier=True", "replaces_earlier=state.own_stable == state.low"),
        fails(
            test_left_behind.test_one_record_keeps_its_water_marks_and_its_vote_across_a_restart,
            test_left_behind.INTERVAL,
            True,
        ),
    ),
    Mutant(
        "pbft: a backup leaves the view of a primary that is away",
        "A Byzantine primary cannot send a single backup into a view change.",
        "bftkit_pbft.view_change:skip_view",
        rewriting("out.append(Broadcast(Suspect(state.view)))", "leave_view(state, state.view + 1, out)"),
        fails(test_members_away.test_a_primary_cannot_send_a_single_backup_into_a_view_change),
    ),
    Mutant(
        "pbft: a backup follows each member that leaves a view",
        "A Byzantine member cannot end views as fast as messages travel.",
        "bftkit_pbft.view_change:skip_view",
        rewriting(" and state.now >= state.follows_again_at", ""),
        fails(test_members_away.test_a_member_that_leaves_every_view_is_followed_once_in_a_timeout),
    ),
)
"""All of them."""
