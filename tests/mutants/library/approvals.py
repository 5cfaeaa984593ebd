"""The rules for operators' approvals, broken on purpose."""

from tests.mutants.runner import Mutant, fails, rewriting
from tests.protocol.reconfig import test_approvals as tests

COMMANDS = "bftkit.protocol.reconfig.commands"

MUTANTS = (
    Mutant(
        "approvals: counted for any change",
        "Operators that approve different changes reach the threshold together.",
        "bftkit.protocol.reconfig.approvals:signatures_for",
        rewriting("each.change == change", "each.change"),
        fails(tests.test_a_change_opens_when_enough_different_operators_approve_it),
    ),
    Mutant(
        "approvals: number reused",
        "A member holds back an approval, and orders it after its withdrawal.",
        f"{COMMANDS}:ChangeStateMachine.is_redundant",
        rewriting("command.number <=", "command.number <"),
        fails(tests.test_a_replaced_or_withdrawn_approval_cannot_be_replayed),
    ),
    Mutant(
        "approvals: signed like a request",
        "A member builds a proposal from signatures that have been withdrawn.",
        "bftkit.protocol.reconfig.change:approval_statement",
        rewriting("APPROVAL_KIND", "CHANGE_KIND"),
        fails(tests.test_lodged_signatures_do_not_authorize_a_proposal),
    ),
    Mutant(
        "approvals: withdrawal ignored",
        "A change takes effect although too few operators still want it.",
        f"{COMMANDS}:ChangeStateMachine._approve",
        rewriting("pending if pending.request in approved else None", "pending"),
        fails(tests.test_a_change_is_pending_exactly_while_enough_operators_approve_it),
    ),
    Mutant(
        "approvals: close a signed request",
        "One operator completes a threshold just in time to rule out its own removal.",
        f"{COMMANDS}:ChangeStateMachine._apply",
        rewriting("is_displaceable", "is_from_application"),
        fails(tests.test_a_signed_request_suspends_an_approved_change),
    ),
    Mutant(
        "approvals: a waiting change is not recounted",
        "A change opens although its approvals were withdrawn while it waited.",
        f"{COMMANDS}:ChangeStateMachine._approve",
        rewriting(">= command.threshold", ">= command.threshold or each in self.state.approved"),
        fails(tests.test_a_waiting_change_opens_only_if_it_is_still_wanted),
    ),
    Mutant(
        "approvals: threshold unchecked",
        "One operator claims a threshold of 1.",
        f"{COMMANDS}:approval_problem",
        rewriting("(command.threshold,", "(operators.threshold,"),
        fails(tests.test_no_field_of_an_approval_can_be_altered),
    ),
    Mutant(
        "approvals: number unsigned",
        "A member replays a withdrawn approval with a higher number.",
        f"{COMMANDS}:ApproveChange.statement",
        rewriting("self.number", "0"),
        fails(tests.test_no_field_of_an_approval_can_be_altered),
    ),
)
