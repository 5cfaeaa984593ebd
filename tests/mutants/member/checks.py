"""The checks of typed classes, broken on purpose."""

from bftkit.core.quorum import FaultModel
from tests.app.typed import test_checks as typed_checks
from tests.client import test_checked_runs
from tests.mutants.runner import GroupTest, Mutant, answering, fails, rewriting
from tests.replication.member import test_checks

MUTANTS = (
    Mutant(
        "checks: a lagging member refuses",
        "A check refuses only in a state that has every acknowledged command.",
        "bftkit.replication.member.checks:Checks.on_checked",
        rewriting("held.refusals or is_final", "True"),
        (
            GroupTest(
                test_checks.test_a_lagging_member_does_not_refuse_what_an_acknowledged_command_has_made_valid, ("pbft",)
            ),
        ),
    ),
    Mutant(
        "checks: a refusal stands without a read index",
        "A member that cannot learn the recent state does not refuse permanently.",
        "bftkit.replication.member.checks:Checks._on_recent",
        rewriting("else instead", "else refusal"),
        (GroupTest(test_checks.test_a_member_that_cannot_learn_the_recent_state_does_not_refuse_for_good),),
    ),
    Mutant(
        "checks: an executed command is checked again",
        "A repeated command gets its result, whatever its check says now.",
        "bftkit.app.execution.checks:_refusal",
        rewriting("request.acknowledged) is not None", "request.acknowledged) is False"),
        (GroupTest(test_checks.test_a_repeated_command_gets_its_result_although_the_check_would_refuse_it_now),),
    ),
    Mutant(
        "checks: later requests do not wait",
        "No request of a connection overtakes one that is being checked.",
        "bftkit.replication.member.requests:ClientRequests._hold",
        rewriting("client.is_held = True", "pass"),
        (GroupTest(test_checks.test_no_request_overtakes_one_whose_check_is_repeated),),
    ),
    Mutant(
        "checks: a run in flight counts as refused",
        "A client reports a refusal by a check only if no other copy of the run may be executed.",
        "bftkit.client.session:_may_have_passed",
        answering(False),
        fails(test_checked_runs.test_a_run_that_is_in_flight_elsewhere_gets_its_result, FaultModel.CRASH),
    ),
    Mutant(
        "checks: a check may write",
        "A check runs on one member alone, so it cannot change the state.",
        "bftkit.app.typed.machine:TypedMachine._run_checks",
        rewriting("may_write=False", "may_write=True"),
        fails(typed_checks.test_a_check_cannot_change_the_state),
    ),
)
