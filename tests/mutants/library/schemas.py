"""The rules that keep the meaning of stored data and of arguments (decision 0101), broken on purpose."""

from functools import partial
from pathlib import Path
from tempfile import TemporaryDirectory

import pytest

from bftkit.app.typed.shapes import wire_type
from tests.app.typed import (
    test_migration,
    test_relay,
    test_replicated,
    test_schema,
    test_schema_paths,
    test_signed,
    test_type_upgrades,
)
from tests.mutants.runner import DirectCheck, GroupTest, Mutant, answering, fails, rewriting
from tests.node.state import test_upgrades
from tests.protocol.reconfig import test_change


def _agrees(edit: str) -> tuple[DirectCheck]:
    def both_programs_agree() -> None:
        with pytest.MonkeyPatch.context() as patches:
            load = partial(test_schema.edited, patches, "")
            test_schema.test_the_previous_class_runs_until_the_upgrade(load, edit)

    return fails(both_programs_agree)


async def _meets_everywhere() -> None:
    pair = {"credit": (int, 50)}, {"credit": (int, 0)}, {"credit": 50}
    with TemporaryDirectory() as directory:
        try:
            await test_schema_paths.by_all_paths(Path(directory), pair)
        except ExceptionGroup as group:
            raise group.exceptions[0] from None


def _refuses_a_new_hook() -> None:
    test_migration.test_no_block_runs_with_a_program_of_another_schema(test_migration.WithHook, "audit")


def _bounds_a_migration() -> None:
    test_migration.test_a_migration_that_fails_or_exceeds_its_bounds_is_rolled_back("bytes")


def _replaces_forms() -> None:
    wire_type.cache_clear()  # the types of the correct code would hide the mutant, and the mutant's would outlive it
    try:
        test_type_upgrades.test_a_replacement_of_a_form_preserves_the_values()
    finally:
        wire_type.cache_clear()


async def _tries_on_a_copy() -> None:
    with TemporaryDirectory() as directory:
        await test_upgrades.test_a_migration_is_tried_on_a_copy_and_a_late_failure_is_reported(Path(directory))


_LEAF_EDITS = fails(test_type_upgrades.test_an_edit_of_a_leaf_preserves_the_values_in_every_container)
_READY = fails(test_change.test_the_members_that_are_ready_for_an_upgrade_can_certify_its_handoff)
_RETIRED = fails(test_signed.test_a_transaction_keeps_its_outcome_when_its_command_is_retired)

MUTANTS = (
    Mutant(
        "upgrade: the newest class runs",
        "The previous class runs until the upgrade.",
        "bftkit.app.typed.active_schema:ActiveSchema._select",
        rewriting("self.program_for(schema)", "self._newest"),
        _agrees("new argument"),
    ),
    Mutant(
        "upgrade: hooks are not compared",
        "A program with another hook does not run the state.",
        "bftkit.app.typed.active_schema:Program.mismatches",
        rewriting("own == schema", "msgspec.structs.replace(own, hooks=schema.hooks) == schema"),
        fails(_refuses_a_new_hook),
    ),
    Mutant(
        "upgrade: any class takes over",
        "A node executes an upgrade only with the program that the members have checked.",
        "bftkit.app.typed.machine:TypedMachine.upgrade",
        rewriting("program.digest != digest", "False"),
        fails(test_migration.test_a_program_without_the_migration_cannot_replay_the_upgrade_but_can_follow_it),
    ),
    Mutant(
        "upgrade: migrations are not compared",
        "Members with different migrations do not become ready for the same upgrade.",
        "bftkit.app.typed.migration:_source_of",
        answering(""),
        fails(test_migration.test_an_edit_of_the_migrations_file_changes_what_members_compare),
    ),
    Mutant(
        "upgrade: a migration catches its bound",
        "A migration that has exceeded its bounds is rolled back.",
        "bftkit.app.typed.migration:run_migration",
        rewriting("usage.require_bounded()", "pass"),
        fails(_bounds_a_migration),
    ),
    Mutant(
        "upgrade: a member is ready without a trial",
        "A member votes ready only after it has tried the migration.",
        "bftkit.replication.replica.epochs.readiness:Readiness._has_passed_trial",
        answering(True),
        (GroupTest(test_upgrades.test_a_member_is_ready_only_if_the_migration_succeeds_on_its_current_state),),
    ),
    Mutant(
        "upgrade: the trial changes the state",
        "A dry run migrates only a copy of the state.",
        "bftkit.protocol.state.tree:Tree.fork",
        rewriting("Tree(self._nodes, self._ref, self._root)", "self"),
        (GroupTest(_tries_on_a_copy),),
    ),
    Mutant(
        "upgrade: the members change too",
        "An upgrade keeps the members, because only the next members vote that they have the new class.",
        "tests.protocol.reconfig.test_change:change_problem",
        rewriting("keys_of(new.members) != keys_of(old.members)", "False"),
        _READY,
    ),
    Mutant(
        "upgrade: fewer than a current quorum are ready",
        "The members that are ready for an upgrade can certify its handoff.",
        "bftkit.protocol.reconfig.commands:ready_needed",
        rewriting("max(needed, old.quorum.quorum)", "needed"),
        _READY,
    ),
    Mutant(
        "upgrade: an executed transaction is rejected",
        "A transaction keeps its outcome after an upgrade has retired its command.",
        "bftkit.app.typed.machine:TypedMachine._apply_transaction",
        rewriting("    with acting_as(", "    open_call(transaction, commands)\n        with acting_as("),
        _RETIRED,
    ),
    Mutant(
        "upgrade: an executed transaction fails its check",
        "A check looks for the replay record before it looks for the command.",
        "bftkit.app.typed.machine:TypedMachine._check_transaction",
        rewriting("    if (earlier :=", "    open_call(transaction, commands)\n        if (earlier :="),
        _RETIRED,
    ),
    Mutant(
        "upgrade: a difference between schemas is final",
        "A client reports no rejection as final that an upgrade can contradict.",
        "bftkit.app.typed.calls:TypedCalls.relay",
        rewriting("with may_execute_later():", "if True:"),
        (GroupTest(test_relay.test_a_difference_between_schemas_is_not_a_final_rejection),),
    ),
    Mutant(
        "schema: a required attribute is omitted",
        "A row has every attribute for which the schema has no default.",
        "bftkit.app.typed.shapes:_object_type",
        rewriting("if each.is_required", "if is_strict and each.is_required"),
        fails(_replaces_forms),
    ),
    Mutant(
        "schema: a union gains an Ext",
        "A new alternative does not take over the stored big integers and timestamps.",
        "bftkit.app.typed.schema:_union_differences",
        rewriting('"Ext" in added or ', ""),
        _LEAF_EDITS,
    ),
    Mutant(
        "schema: a union gains a constraint",
        "A new alternative does not constrain the stored values of its kind.",
        "bftkit.app.typed.schema:_union_differences",
        rewriting(' or constrained & (_kinds(old) - {"enum"})', ""),
        _LEAF_EDITS,
    ),
    Mutant(
        "schema: a part of a key becomes unhashable",
        "An upgrade cannot put a list or a bytearray into the key of a stored dictionary.",
        "bftkit.app.typed.values:require_encodable",
        rewriting("_walk(part.key_type)", "[part.key_type]"),
        _LEAF_EDITS,
    ),
    Mutant(
        "schema: a scheduled command is removed",
        "A retired command stays while a timer calls it.",
        "bftkit.app.typed.timers:Timers.names",
        answering(()),
        fails(test_schema.test_what_is_retired_stays_in_the_schema_while_it_is_in_use),
    ),
    Mutant(
        "schema: unknown attributes are dropped",
        "Members refuse an unknown attribute in an argument.",
        "bftkit.app.typed.active_schema:Calls.__init__",
        rewriting("arguments, True)", "arguments, False)"),
        fails(test_replicated.test_members_refuse_an_unknown_attribute_in_an_argument),
    ),
    Mutant(
        "schema: clients are not compared",
        "A client sends no call that means something else to the cluster.",
        "bftkit.client.schema_check:SchemaCheck._problem",
        answering(""),
        (GroupTest(_meets_everywhere),),
    ),
    Mutant(
        "schema: subscribers are not compared",
        "A subscriber reads no event of another schema.",
        "bftkit.app.typed.events:event_differences",
        answering([]),
        (GroupTest(_meets_everywhere),),
    ),
    Mutant(
        "schema: proofs are not compared",
        "A verifier reads no row of another schema.",
        "bftkit.app.typed.row_proof:RowEvidence.schema_problem",
        answering(None),
        (GroupTest(_meets_everywhere),),
    ),
    Mutant(
        "schema: any program is ready",
        "A member is ready for an upgrade only if it runs the new schema.",
        "bftkit.replication.replica.settings:ReplicaSettings.upgrade_problem",
        answering(None),
        (GroupTest(test_schema_paths.test_an_upgrade_needs_its_schema_on_every_member),),
    ),
)
"""All of them."""
