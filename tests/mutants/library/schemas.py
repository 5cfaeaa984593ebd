"""The rules that keep the meaning of stored data and of arguments (decision 0101), broken on purpose."""

from functools import partial
from pathlib import Path
from tempfile import TemporaryDirectory

import pytest

from tests.app.typed import test_migration, test_replicated, test_schema, test_schema_paths
from tests.mutants.runner import DirectCheck, GroupTest, Mutant, answering, fails, rewriting
from tests.node.state import test_upgrades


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


async def _tries_on_a_copy() -> None:
    with TemporaryDirectory() as directory:
        await test_upgrades.test_a_migration_is_tried_on_a_copy_and_a_late_failure_is_reported(Path(directory))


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
