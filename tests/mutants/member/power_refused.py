"""The refusal of voting powers in `Node` and its clients, broken on purpose (decision 0145)."""

from tests.mutants.runner import Mutant, doing_nothing, fails, rewriting
from tests.node import test_power_refused as refused

MUTANTS = (
    Mutant(
        "node: an epoch may have any powers",
        "A replica counts members, so no reconfiguration gives a member another power than 1.",
        "bftkit.core.epoch:powers_problem",
        doing_nothing,
        fails(refused.test_operators_can_neither_add_such_a_replica_nor_change_a_power),
    ),
    Mutant(
        "node: a setup drops powers",
        "A power in a `NodeSetup` is refused, not replaced by 1.",
        "bftkit.node.setup:NodeSetup._config",
        rewriting("powers_problem(self.members)", "None"),
        fails(refused.test_a_setup_is_refused),
    ),
    Mutant(
        "node: a client accepts any powers",
        "A client counts replies, so its thresholds are numbers of members.",
        "bftkit.client.client:_require_power_one",
        rewriting("enumerate(quorum.powers)", "()"),
        fails(refused.test_a_client_refuses_a_quorum_with_powers),
    ),
)
