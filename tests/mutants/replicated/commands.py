"""The rules by which the command line protects an operator, broken on purpose."""

from tests.cli.replicated import test_call as call, test_changes as changes
from tests.mutants.runner import Mutant, fails, rewriting
from tests.ops import test_peers as peers

CHANGES = "bftkit.cli.replicated.changes"

MUTANTS = [
    Mutant(
        "a late repeat from the shell gets a new expiry",
        "A command with a generated key runs at most once, however late it is repeated.",
        "bftkit.apps.replicated.client.described:expiry_of",
        rewriting("if dated else", "if False else"),
        fails(call.test_no_repeat_of_a_generated_key_outlives_the_first_result),
    ),
    Mutant(
        "a new node joins the account whose name it has chosen",
        "A public file cannot add a key to another organization's account.",
        f"{CHANGES}:membership",
        rewriting("if accounts.get(each.name):", "if False:"),
        fails(changes.test_a_new_node_cannot_take_over_an_account_by_its_name),
    ),
    Mutant(
        "a proposed key shows a kept name",
        "A name that a node has chosen cannot make a change look safer than it is.",
        f"{CHANGES}:names_in",
        rewriting("each.public_key in status.validators", "True"),
        fails(peers.test_an_approval_names_neither_a_new_key_nor_a_validator_with_the_name_of_another_account),
    ),
    Mutant(
        "a validator shows the name of another account",
        "A name that a node has chosen cannot make a change look safer than it is.",
        f"{CHANGES}:names_in",
        rewriting("each.name not in status.accounts", "True"),
        fails(peers.test_an_approval_names_neither_a_new_key_nor_a_validator_with_the_name_of_another_account),
    ),
    Mutant(
        "a replacement adds an account",
        "An organization cannot gain approvals by replacing its own node.",
        f"{CHANGES}:replacement",
        rewriting("and not is_local", "and False"),
        fails(changes.test_a_replacement_gives_no_organization_a_second_account),
    ),
    Mutant(
        "a change counts the validators that are not heard",
        "A command refuses a change after which the chain has no quorum.",
        f"{CHANGES}:require_quorum",
        rewriting(" if key not in silent)", ")"),
        fails(changes.test_a_change_must_leave_a_quorum_of_validators_that_are_heard),
    ),
    Mutant(
        "a change hides that it hands over the governance",
        "An operator sees each part of a change before approving it.",
        f"{CHANGES}:described",
        rewriting("if change.application_governs is not None:", "if False:"),
        fails(changes.test_each_part_of_a_change_is_shown_and_named),
    ),
]
