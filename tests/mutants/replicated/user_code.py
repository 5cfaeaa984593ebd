"""The results of commands that raise exceptions, broken on purpose."""

from pathlib import Path
from tempfile import TemporaryDirectory
from typing import Any

import pytest

from bftkit import Replicated, command
from bftkit.apps.replicated import ErrorCode
from bftkit.apps.replicated.execution.results import CommandFailure, Result
from bftkit.apps.replicated.execution.user_code import CommandRunner
from bftkit.errors import ApplicationError, ConfigurationError
from tests.apps.replicated.execution import test_user_code
from tests.apps.replicated.execution.raw_machines import raw
from tests.apps.replicated.export import test_exact_json
from tests.apps.replicated.model import (
    test_arguments,
    test_extreme_values,
    test_limits,
    test_nesting,
    test_objects,
    test_outside_state,
    test_unicode,
    test_user_code_in_codecs as codecs,
)
from tests.apps.replicated.model.guard import test_sources, test_steps
from tests.apps.replicated.model.hosted import run_block
from tests.mutants.runner import DirectCheck, Mutant, answering, fails, rewriting


def _in_directory(test, *arguments) -> None:
    """A generated class behaves as its test expects."""
    with TemporaryDirectory() as directory:
        test(Path(directory), *arguments)


class _Machine(Replicated):
    """Raises what its commands name."""

    @command
    def apply(self, data: bytes) -> bytes:
        if data == b"address":
            raise ValueError(object.__repr__(self))
        if data == b"memory":
            raise MemoryError
        return b"%d" % self._depth()

    def _depth(self) -> int:
        try:
            return self._depth() + 1
        except RecursionError:
            return 0


def _uses_a_lazy_import() -> None:
    test = test_objects.test_a_lazy_import_does_not_run_in_the_first_call_that_needs_it
    with TemporaryDirectory() as directory, pytest.MonkeyPatch.context() as monkeypatch:
        test("lazy import indirect", "indirect.RATE", Path(directory), monkeypatch)


def _results(command: bytes) -> list[Result]:
    return run_block(CommandRunner(raw(_Machine())), command)


def _look_at_texts() -> str | None:
    """Two replicas return equal results for a command that raises."""
    first, kept = raw(_Machine()), raw(_Machine())
    one, other = (run_block(CommandRunner(each), b"address") for each in (first, kept))
    return None if one == other else f"{one} and {other}"


def _look_at_memory() -> str | None:
    """A member without memory stops: the others execute the command."""
    try:
        return f"the result is {_results(b'memory')}"
    except ApplicationError:
        return None


def _look_at_zones() -> str | None:
    """An invalid zone name fails only its command."""
    try:
        test_user_code.test_every_invalid_zone_name_has_the_same_result()
    except ApplicationError as error:
        return str(error)
    return None


def _results_from_deeper() -> list[Result]:
    return _results(b"depth")


def _look_at_depth() -> str | None:
    """A recursive command ends at the same place, however deep the node calls it."""
    here, deeper = _results(b"depth"), _results_from_deeper()
    return None if here == deeper else f"{here} and {deeper}"


def _look_at_a_row_that_raises() -> str | None:
    """An exception while a row is decoded stops no node."""
    try:
        codecs.test_any_exception_while_a_row_is_decoded_fails_only_the_call(("prices", "small"), ValueError())
    except ConfigurationError as error:
        return str(error)
    return None


def _with_text(original: Any) -> Any:
    return lambda error: CommandFailure(repr(error))


MUTANTS = (
    Mutant(
        "user code: the text of an exception is a result",
        "Two replicas answer with other texts, for these may hold an address in memory.",
        "bftkit.apps.replicated.execution.user_code:failure_of",
        _with_text,
        (DirectCheck(_look_at_texts),),
    ),
    Mutant(
        "user code: every exception is a result",
        "A replica without memory goes on, with another state than the others.",
        "bftkit.apps.replicated.execution.user_code:is_local",
        lambda original: lambda error: False,
        (DirectCheck(_look_at_memory),),
    ),
    Mutant(
        "user code: commands run where the stack is",
        "A recursive command fails on the replica that calls it from deeper in the stack.",
        "bftkit.apps.replicated.execution.user_code:at_fixed_depth",
        lambda original: lambda function, argument: function(argument),
        (DirectCheck(_look_at_depth),),
    ),
    Mutant(
        "user code: an error quotes the overflow",
        "The error for a deep value has the same text on every replica.",
        "bftkit.apps.replicated.model.values:encoding_problem",
        lambda original: lambda value, error: str(error),
        fails(test_nesting.test_a_value_that_a_command_nests_too_deeply_fails_alike_at_every_depth, "row", None),
    ),
    Mutant(
        "user code: an undeclared part has any depth",
        "A deep result fails on every replica, even if its type ignores the deep part.",
        "bftkit.apps.replicated.model.values:ValueCodec.encode",
        rewriting("not self._may_nest and", "False and"),
        fails(test_nesting.test_a_value_that_a_command_nests_too_deeply_fails_alike_at_every_depth, "result", None),
    ),
    Mutant(
        "user code: a decimal has any exponent",
        "No argument makes a command exhaust the memory by formatting it.",
        "bftkit.apps.replicated.model.values:require_bounded_decimals",
        lambda original: lambda value: None,
        fails(
            test_extreme_values.test_every_entrance_refuses_an_unbounded_decimal_before_application_code_sees_it,
            "1e-101",
        ),
    ),
    Mutant(
        "user code: a wrapped fault of the machine is a result",
        "A replica without memory stops, even if the command raises another exception instead.",
        "bftkit.apps.replicated.execution.user_code:is_local",
        rewriting("(*inner, *earlier)", "inner"),
        fails(test_user_code.test_a_fault_of_the_machine_stops_the_node_even_if_it_is_wrapped),
    ),
    Mutant(
        "user code: an unknown zone is a fault of the machine",
        "The name of a time zone cannot stop a member.",
        "bftkit.apps.replicated.execution.user_code:_is_unknown_zone",
        lambda original: lambda error: False,
        (DirectCheck(_look_at_zones),),
    ),
    Mutant(
        "user code: commands share their context",
        "Nothing that one call sets reaches another.",
        "bftkit.apps.replicated.execution.user_code:CommandRunner._run_command",
        rewriting("isolated(decimals)(metered, ", "metered("),
        fails(test_outside_state.test_the_calls_of_one_request_do_not_share_their_context),
    ),
    Mutant(
        "user code: a call survives the guard by catching its exception",
        "A call that has read a clock changes nothing.",
        "bftkit.apps.replicated.model.transaction:require_not_stopped",
        answering(None),
        fails(
            _in_directory,
            test_sources.test_a_mistake_fails_its_call_and_changes_nothing,
            ErrorCode.READS_CLOCK,
            "try:\n    value = time.time()\nexcept:\n    value = 0",
            "",
        ),
    ),
    Mutant(
        "user code: a cache outlives its call",
        "A cold node counts like a warm one.",
        "bftkit.apps.replicated.model.guard.screening:_copy_of",
        rewriting("type(value) is CACHE", "False"),
        fails(
            _in_directory,
            test_steps.test_a_cold_node_counts_like_a_warm_one,
            test_steps.CACHES[0],
        ),
    ),
    Mutant(
        "user code: an assignment stores a copy",
        "A change to a row is saved even after the row was assigned.",
        "bftkit.apps.replicated.model.transaction:ObjectState.store",
        rewriting("if can_change:", "if False:"),
        fails(test_objects.assert_like_plain_objects, [test_objects.DEPOSIT]),
    ),
    Mutant(
        "user code: two rows share an object",
        "A command fails if later calls would not share what it shares.",
        "bftkit.apps.replicated.model.transaction:ObjectState._save",
        rewriting("id(each) in holders", "False"),
        fails(test_objects.assert_like_plain_objects, [["self.last = self.rows[0] = x"]]),
    ),
    Mutant(
        "user code: a row changes its template",
        "A module's constant is the same after a call as after a restart.",
        "bftkit.apps.replicated.model.transaction:ObjectState._require_unshared",
        lambda original: lambda state, objects: None,
        fails(test_objects.test_a_constant_cannot_become_part_of_a_row, "self.last = TEMPLATES['empty']"),
    ),
    Mutant(
        "user code: a call performs a lazy import",
        "A module's constants do not depend on which call has used them first.",
        "bftkit.apps.replicated.model.objects:perform_lazy_imports",
        lambda original: lambda module: None,
        fails(_uses_a_lazy_import),
    ),
    Mutant(
        "user code: an instance keeps other attributes",
        "Only fields pass from one call to the next.",
        "bftkit.apps.replicated.model.transaction:ObjectState._refuse_attributes",
        lambda original: lambda self: None,
        fails(
            test_outside_state.test_a_call_that_sets_another_attribute_fails_and_leaves_nothing,
            "vars(self)['kept'] = 1",
        ),
    ),
    Mutant(
        "user code: a class has mutable attributes",
        "Only fields pass from one call to the next.",
        "bftkit.apps.replicated.model.outside_state:_problem_with",
        lambda original: lambda attribute: None,
        fails(test_outside_state.test_a_class_with_a_place_for_other_state_is_refused, []),
    ),
    Mutant(
        "user code: user code in a decoder counts as damage",
        "An exception of the application fails only its call.",
        "bftkit.apps.replicated.model.values:ValueCodec.user_error",
        answering(None),
        (DirectCheck(_look_at_a_row_that_raises),),
    ),
    Mutant(
        "user code: a row of another program only fails its call",
        "An error that concerns one machine stops its node.",
        "bftkit.apps.replicated.model.values:ValueCodec.user_error",
        answering(ValueError()),
        fails(codecs.test_a_row_of_another_program_still_stops_the_node),
    ),
    Mutant(
        "states: a NaN keeps its bits",
        "The state does not depend on the CPU that computed a NaN.",
        "bftkit.apps.replicated.model.values:dump_floats",
        rewriting("if _NAN.match(data, at):", "if False:"),
        fails(test_exact_json.test_all_nans_are_stored_alike_because_their_bits_depend_on_the_cpu, "fff8000000000000"),
    ),
    Mutant(
        "tables: the result is measured after the transaction",
        "A command whose result is too large fails, and its changes stay.",
        "bftkit.apps.replicated.model.procedures:Procedure.execute",
        rewriting("not self.is_query", "False"),
        fails(
            test_limits.test_a_command_beyond_a_limit_changes_nothing,
            (1, 1, 1, 100),
            "the result of change has 102",
            "max_result_bytes",
        ),
    ),
    Mutant(
        "calls: a decimal may have any Unicode digit",
        "All Python versions read a call alike.",
        "bftkit.apps.replicated.model.active_schema:Calls.decode",
        rewriting("self._require_ascii_decimals[procedure](data)", "pass"),
        fails(test_unicode.test_a_decimal_argument_has_only_ascii_digits),
    ),
    Mutant(
        "calls: a pattern may use Unicode classes",
        "All Python versions read a call alike.",
        "bftkit.apps.replicated.model.values:_depends_on_unicode",
        rewriting('escape.lower() in ("b", "d", "w")', "False"),
        fails(test_unicode.test_a_pattern_cannot_use_unicode_classes),
    ),
    Mutant(
        "calls: a decimal in JSON may have any Unicode digit",
        "All Python versions read a genesis argument alike.",
        "bftkit.apps.replicated.model.json_values:scalar_from_json",
        rewriting("not value.isascii()", "False"),
        fails(test_unicode.test_a_decimal_in_json_has_only_ascii_digits),
    ),
    Mutant(
        "calls: bytes are read as base64",
        "A printed key names the same account in every interface.",
        "bftkit.apps.replicated.model.json_values:scalar_from_json",
        rewriting("bytes_from_text(value)", "msgspec.convert(value, bytes)"),
        fails(test_arguments.test_bytes_are_hexadecimal_in_json),
    ),
)
"""All of them."""
