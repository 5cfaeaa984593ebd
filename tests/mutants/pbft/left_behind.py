"""The rules for a member that is far behind, broken on purpose."""

from tests.mutants.runner import GroupTest, Mutant, fails, rewriting
from tests.plugins import test_lagging_member
from tests.plugins.pbft import test_left_behind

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
)
"""All of them."""
