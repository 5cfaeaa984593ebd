"""Rules for applications that govern, and for evidence: the library, broken on purpose."""

from collections.abc import Callable
from typing import Any

from tests.app.execution import test_governing as by_the_log
from tests.mutants.lower_quorum import LOWER
from tests.mutants.runner import GroupTest, Mutant, doing_nothing, fails, rewriting
from tests.replication.replica.epochs import test_governing as by_members

_BLOCK = "bftkit.app.execution.governing:GovernedBlock."
_AUTHORITY = "bftkit.protocol.reconfig.commands:authorization_problem"
_EVIDENCE = "bftkit.replication.replica.message_validation:evidence_problem"
_QUORUM = by_members.test_only_a_quorum_of_a_governed_group_stands_for_the_operators
_GUILT = by_members.test_evidence_is_only_what_no_correct_member_signs
_ONCE = by_the_log.test_evidence_runs_once_for_a_member_and_epoch_also_after_a_snapshot
_IN_ORDER = by_the_log.test_requests_are_carried_out_in_their_order_and_new_members_learn_first


def _mutant(
    name: str, breaks: str, target: str, old: str, new: str, test: Callable[..., Any], *arguments: Any
) -> Mutant:
    return Mutant(f"governing: {name}", breaks, target, rewriting(old, new), fails(test, *arguments))


MUTANTS = (
    _mutant(
        "no permission is needed",
        "Members change a group whose genesis does not let the application govern.",
        _AUTHORITY,
        "not config.is_governed",
        "False",
        _QUORUM,
    ),
    _mutant(
        "fewer than a quorum request",
        "Fewer members than a quorum stand for the operators.",
        _AUTHORITY,
        "config.quorum",
        f"{LOWER}.one_fewer(config.quorum)",
        _QUORUM,
    ),
    _mutant(
        "a request cancels too",
        "The members' signatures for a change also cancel it.",
        _AUTHORITY,
        "statement.kind != CHANGE_KIND or ",
        "",
        _QUORUM,
    ),
    _mutant(
        "a change grants the permission",
        "A reconfiguration lets the application govern.",
        "tests.replication.replica.epochs.test_governing:change_problem",
        "new.governed != old.governed",
        "False",
        by_members.test_no_change_lets_an_application_govern,
    ),
    _mutant(
        "a change of another epoch is signed",
        "A member signs what its application has requested for another epoch.",
        "bftkit.replication.replica.epochs.governing:Governing._change",
        "is_current and ",
        "",
        by_members.test_a_member_signs_only_the_change_that_its_own_state_requests,
    ),
    Mutant(
        "governing: a silent member vetoes",
        "The change of an application waits for all members.",
        "bftkit.app.execution.governing:next_step",
        rewriting("allow_missing=True", "allow_missing=False"),
        (GroupTest(by_members.test_a_silent_member_cannot_veto_a_change),),
    ),
    _mutant(
        "new members vote at once",
        "A new member gets a vote before it holds the state (Raft thesis §4.2.1).",
        "bftkit.app.execution.governing:next_step",
        "if new_learners:",
        "if False:",
        _IN_ORDER,
    ),
    _mutant(
        "requests are not checked",
        "A request is accepted although the group must not make its change.",
        "bftkit.app.execution.governing:next_step",
        "_require_allowed(before, change)",
        "pass",
        by_the_log.test_a_downgrade_must_be_allowed_and_the_faults_of_the_genesis_stay_tolerated,
    ),
    Mutant(
        "governing: a failed command requests",
        "The request of a command that has raised is carried out.",
        "bftkit.app.execution.governing:GroupCalls.undo",
        doing_nothing,
        fails(by_the_log.test_a_command_that_raises_requests_nothing),
    ),
    _mutant(
        "a request fails before its change lapses",
        "The application learns of a failure while the signed change can still begin.",
        _BLOCK + "_follow",
        "self._height >= change.expires",
        "self._height + 1 >= change.expires",
        by_the_log.test_a_request_lapses_with_its_change_and_the_next_one_is_checked_again,
    ),
    _mutant(
        "the order of the genesis file counts",
        "Members whose genesis files list them in different orders request different changes, and diverge.",
        "bftkit.app.execution.executor:Executor.__init__",
        ".in_order()",
        "",
        by_the_log.test_the_order_of_the_members_in_a_genesis_file_changes_no_request,
    ),
    _mutant(
        "a cancelled request waits",
        "The application does not learn that operators have cancelled its request.",
        _BLOCK + "_follow",
        "log.state.over and",
        "False and",
        by_the_log.test_operators_can_cancel_a_request,
    ),
    _mutant(
        "a change of the operators ends a request",
        "A request fails because a change of the operators was ordered before it.",
        _BLOCK + "_follow",
        "before.open is not None",
        "False",
        by_the_log.test_a_request_outlasts_a_change_of_the_operators,
    ),
    _mutant(
        "signatures for another change count",
        "The members' signatures for an earlier request authorize any change.",
        _AUTHORITY,
        " or authorization.statement != request_statement(statement.content)",
        "",
        _QUORUM,
    ),
    _mutant(
        "signatures of a request are not verified",
        "One member forges the signatures of a quorum, and changes the group.",
        "bftkit.replication.replica.message_validation:control_claims",
        "case ProposeChange(_, request):",
        "case ProposeChange(_, request) if False:",
        _QUORUM,
    ),
    _mutant(
        "evidence runs twice",
        "The application gets evidence against one member twice in an epoch.",
        _BLOCK + "_accuse",
        "name in self._accused",
        "False",
        _ONCE,
    ),
    _mutant(
        "evidence outlives its epoch",
        "Evidence of an earlier epoch accuses the member that has its index now.",
        _BLOCK + "__init__",
        " and command.epoch == before.epoch",
        "",
        _ONCE,
    ),
    _mutant(
        "checkpoint votes are evidence",
        "Two checkpoint votes accuse a member, which may sign them after a restart.",
        _EVIDENCE,
        "not in engine_kinds",
        "not in (*engine_kinds, 'checkpoint')",
        _GUILT,
    ),
    _mutant(
        "any statement is evidence",
        "Statements that the signing guard does not keep accuse a member.",
        _EVIDENCE,
        "kind not in engine_kinds",
        "False",
        _GUILT,
    ),
    _mutant(
        "votes that agree are evidence",
        "Two votes for different positions accuse a member.",
        _EVIDENCE,
        "not evidence.proves_equivocation",
        "False",
        _GUILT,
    ),
    _mutant(
        "evidence is not verified",
        "Forged signatures accuse a member.",
        "bftkit.replication.replica.message_validation:control_claims",
        "in evidence.claims()",
        "in ()",
        _GUILT,
    ),
    _mutant(
        "evidence with another key",
        "The signatures of one member accuse another.",
        "bftkit.replication.replica.message_validation:control_problem",
        " and members[evidence.signer].public_key == public_key",
        "",
        _GUILT,
    ),
    *(
        _mutant(
            name,
            breaks,
            "bftkit.protocol.reconfig.commands:ChangeStateMachine._apply",
            old,
            new,
            by_the_log.test_only_a_valid_request_of_the_operators_displaces_that_of_the_application,
        )
        for name, breaks, old, new in (
            (
                "the application blocks operators",
                "A stuck change keeps operators out.",
                "not pending.request.is_displaceable",
                "True",
            ),
            (
                "the application displaces itself",
                "An old request closes the pending one.",
                "(request.is_from_application or",
                "(False or",
            ),
        )
    ),
    *(
        _mutant(
            name,
            "An organization obtains a vote under another's name.",
            f"bftkit.{target}",
            old,
            new,
            by_the_log.test_a_new_member_needs_an_admission_from_its_own_authority,
        )
        for name, target, old, new in (
            (
                "no admission is needed",
                "app.execution.governing:GroupCalls.add",
                "len(config.authorities) > 1",
                "False",
            ),
            ("an admission fits any key", "protocol.reconfig.admission:_statement", "member.public_key, ", ""),
        )
    ),
    *(
        _mutant(
            name,
            "A removed key returns.",
            f"bftkit.{target}",
            old,
            new,
            by_the_log.test_only_a_new_admission_brings_back_a_removed_key,
        )
        for name, target, old, new in (
            ("an admission outlives a removal", "app.execution.governing:GroupCalls.add", "self.view.removals", "()"),
            (
                "a request outlives a removal",
                "app.execution.governing:GovernedBlock._void_admissions",
                "len(after.authorities) > 1",
                "False",
            ),
        )
    ),
    *(
        _mutant(
            name,
            "An expelled authority returns, and its old consent adds a key.",
            "bftkit.app.execution.governing:GovernedBlock._void_admissions",
            old,
            "",
            by_the_log.test_an_expelled_authority_returns_without_its_admissions,
            stage,
        )
        for name, old, stage in (
            ("an admission outlives an expulsion", " *joined", "used"),
            ("a request outlives an expulsion", "is_expelled or ", "queued"),
        )
    ),
    _mutant(
        "a paused member signs",
        "The application keeps invalidating the requests of operators.",
        "bftkit.replication.replica.epochs.governing:Governing.on_timer",
        "self._context.now >= self._paused_until",
        "True",
        by_members.test_a_paused_member_signs_no_request,
    ),
)
"""All of them."""
