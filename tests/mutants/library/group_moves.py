"""The arrival of a group on a machine, and its departure, broken on purpose."""

from tests.mutants.runner import Mutant, fails, rewriting
from tests.node.groups import test_arrival as arrival
from tests.replication.replica.epochs import test_vetoes

_PLACE = "bftkit.node.groups.arrival:GroupPlacement."

MUTANTS = (
    Mutant(
        "moves: a machine forgets that it has left",
        "An old chain starts it with an empty log in an epoch in which it has voted.",
        _PLACE + "__init__",
        rewriting("absent.is_file()", "False"),
        fails(arrival.test_an_old_chain_does_not_bring_back_a_machine_that_has_left),
    ),
    Mutant(
        "moves: a member arrives like a learner",
        "A member that has lost its disk starts with an empty log.",
        _PLACE + "admits",
        rewriting("name in keys_of(config.members)", "False"),
        fails(arrival.test_a_member_without_its_data_is_not_started),
    ),
    Mutant(
        "moves: an earlier removal counts",
        "An old chain makes a member put its votes away.",
        _PLACE + "_has_left",
        rewriting("config.epoch > epoch and ", ""),
        fails(arrival.test_an_old_chain_does_not_take_the_log_of_a_machine_that_has_returned),
    ),
    Mutant(
        "moves: an earlier removal counts after a failure",
        "An old chain makes a member whose node has failed put its votes away.",
        _PLACE + "__init__",
        rewriting("self._data / CHAIN_FILE", "absent"),
        fails(arrival.test_an_old_chain_does_not_take_the_log_of_a_node_that_has_failed),
    ),
    Mutant(
        "moves: an offered chain is not verified",
        "An operator's certificate alone removes a member.",
        _PLACE + "_extend",
        rewriting("verify_epoch_chain(_newest(chain), links, verify)", "pass"),
        fails(arrival.test_a_forged_chain_and_that_of_another_group_are_refused),
    ),
    Mutant(
        "moves: the chain of any group counts",
        "A machine that leaves one group puts away its votes in another.",
        _PLACE + "_extend",
        rewriting("offer.genesis, file, group", "offer.genesis, file"),
        fails(arrival.test_a_forged_chain_and_that_of_another_group_are_refused),
    ),
    Mutant(
        "moves: a fork dismisses a running node",
        "Removed keys make every member put its log away.",
        "bftkit.node.groups.arrival:GroupPlacement.on_entered",
        rewriting("self.chain = entered", "pass"),
        fails(arrival.test_only_a_continuation_of_the_entered_epochs_takes_the_log),
    ),
    Mutant(
        "moves: entered epochs are not stored",
        "A failed node restarts with an empty log in an epoch in which it has voted.",
        "bftkit.node.groups.arrival:GroupPlacement.on_entered",
        rewriting("len(links) > self._stored_epoch", "False"),
        fails(arrival.test_only_a_continuation_of_the_entered_epochs_takes_the_log),
    ),
    Mutant(
        "moves: one confirmation stops a removed member",
        "A faulty member keeps the only handoff, and the group stops.",
        "bftkit.replication.replica.epochs.transition:NextEpoch._leave_group",
        rewriting("> successors.quorum.faults", "> 0"),
        fails(test_vetoes.test_a_removed_member_stays_while_only_a_faulty_member_has_the_handoff, "scripted", 5, 0),
    ),
    Mutant(
        "moves: any organization dismisses a node at once",
        "A hostile operator stops a member whose handoff vote is still needed.",
        "bftkit.node.groups.arrival:GroupPlacement.dismisses",
        rewriting("is_own or", "True or"),
        fails(arrival.test_another_organization_must_prove_that_the_group_has_gone_on),
    ),
)
