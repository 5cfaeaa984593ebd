"""Checks and relays, broken on purpose."""

from tests.app.typed import test_checks, test_relay, test_replay
from tests.mutants.runner import Mutant, fails, rewriting
from tests.trust import test_application_text

MUTANTS = (
    Mutant(
        "checks: an overridden command is never checked",
        "Every execution of a command runs its checks (decision 0137).",
        "bftkit.app.typed.procedures:_is_super_call",
        rewriting(" and instance.__dict__[STATE].running == (id(instance), name)", ""),
        fails(test_checks.test_another_command_that_calls_an_overridden_one_is_checked),
    ),
    Mutant(
        "checks: one hides that of another command",
        "A declaration that cannot take effect is an error (decision 0137).",
        "bftkit.app.typed.checks:_commands_checked_by",
        rewriting("if command not in declared", "if False"),
        fails(test_checks.test_a_check_cannot_hide_that_of_another_command),
    ),
    Mutant(
        "checks: an unrelated class hides one",
        "A declaration that cannot take effect is an error (decision 0137).",
        "bftkit.app.typed.checks:_commands_checked_by",
        rewriting("not issubclass(definers[0], base)", "False"),
        fails(test_checks.test_an_unrelated_class_cannot_hide_a_check),
    ),
    Mutant(
        "checks: a part knows only the class that declares it",
        "Every execution of a command runs its checks (decision 0137).",
        "bftkit.app.typed.checks:active_checks",
        rewriting("= application_class(instance)", "= type(instance) if own is None else own.classes[0]"),
        fails(test_checks.test_a_subclass_checks_direct_calls_of_an_inherited_part),
    ),
    Mutant(
        "checks: a check may write",
        "A check cannot change the state (decision 0137).",
        "bftkit.app.typed.machine:TypedMachine._run_checks",
        rewriting("may_write=False", "may_write=True"),
        fails(test_checks.test_a_failing_check_fails_its_command_and_changes_nothing),
    ),
    Mutant(
        "checks: a timer skips the check",
        "Every execution of a command runs its checks (decision 0137).",
        "bftkit.app.typed.machine:TypedMachine._run_scheduled",
        rewriting("self._run_checks(procedure, call)", "pass"),
        fails(test_checks.test_a_timer_is_checked),
    ),
    Mutant(
        "checks: an idempotency key skips the check",
        "Every execution of a command runs its checks (decision 0137).",
        "bftkit.app.typed.machine:TypedMachine.apply",
        rewriting("command_context(), admit,", "command_context(), None,"),
        fails(test_replay.test_checks_see_a_new_call_and_let_a_repeat_pass),
    ),
    Mutant(
        "checks: a direct call skips the check",
        "Every execution of a command runs its checks (decision 0137).",
        "bftkit.app.typed.procedures:active_checks",
        lambda original: lambda instance, command: [],
        fails(test_checks.test_a_direct_call_is_checked),
    ),
    Mutant(
        "relay: a stale state refuses",
        "A check refuses a transaction only in a state that has every acknowledged command (decision 0137).",
        "bftkit.app.typed.relay:Relay._check",
        rewriting("(True, False)", "(True,)"),
        fails(test_relay.test_a_stale_state_does_not_refuse),
    ),
    Mutant(
        "relay: dependent transactions are unlimited",
        "A valid transaction admits only a bounded number of refused transactions (decision 0137).",
        "bftkit.app.typed.relay:Relay.send",
        rewriting("signer.dependent_left - 1", "signer.dependent_left"),
        fails(test_relay.test_a_valid_transaction_admits_a_bounded_number_of_refused_ones),
    ),
    Mutant(
        "status: a stopped node quotes its error",
        "Clients without the right to read get no text of the application (decision 0137).",
        "bftkit.node.runtime:NodeTasks._fail",
        rewriting('"the node has stopped after an error; see its log"', "str(self.failure)"),
        fails(test_application_text.test_a_node_that_the_application_stops),
    ),
)
