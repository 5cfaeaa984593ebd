"""What the work for a message costs, in a node and in the simulator, broken on purpose."""

from tests.mutants.runner import GroupTest, Mutant, doing_nothing
from tests.testing.sim import test_processor

MUTANTS = (
    Mutant(
        "work: simulated members need no time for it",
        "The work for a message takes no virtual time, so no run shows an attack on the processor.",
        "bftkit.testing.sim.processor:SimulatedProcessor.end_event",
        doing_nothing,
        (GroupTest(test_processor.test_messages_wait_while_a_member_works_and_are_then_taken_in_one_turn),),
    ),
)
"""All of them."""
