"""The rules that keep the meaning of stored data and of arguments (decision 0101), broken on purpose."""

from functools import partial
from pathlib import Path
from tempfile import TemporaryDirectory

import pytest

from tests.app.typed import test_replicated, test_schema, test_schema_paths
from tests.mutants.runner import DirectCheck, GroupTest, Mutant, answering, doing_nothing, fails, rewriting


def _agrees(edit: str) -> tuple[DirectCheck]:
    def both_programs_agree() -> None:
        with pytest.MonkeyPatch.context() as patches:
            load = partial(test_schema.edited, patches, "")
            test_schema.test_until_the_upgrade_a_new_program_accepts_refuses_and_encodes_as_the_old_one(load, edit)

    return fails(both_programs_agree)


async def _meets_everywhere() -> None:
    pair = {"credit": (int, 50)}, {"credit": (int, 0)}, {"credit": 50}
    with TemporaryDirectory() as directory:
        try:
            await test_schema_paths.by_all_paths(Path(directory), pair)
        except ExceptionGroup as group:
            raise group.exceptions[0] from None


MUTANTS = (
    Mutant(
        "schema: calls are decoded by the program",
        "A new program refuses what the schema in force lacks.",
        "bftkit.app.typed.procedures:Procedure.restricted",
        rewriting("schema == self.schema", "True"),
        _agrees("new argument"),
    ),
    Mutant(
        "schema: rows are encoded by the program",
        "A new attribute is not stored before the upgrade.",
        "bftkit.app.typed.values:ValueCodec.restricted",
        rewriting("shape == self.layout.shape", "True"),
        _agrees("new attribute"),
    ),
    Mutant(
        "schema: new fields are stored",
        "A new field is not stored before the upgrade.",
        "bftkit.app.typed.transaction:ObjectState._drop_absent",
        doing_nothing,
        _agrees("new fields"),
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
        "schema: events are encoded by the program",
        "A new attribute of an event is not emitted before the upgrade.",
        "bftkit.app.typed.active_schema:Program.bind",
        rewriting("codec.restricted(shape)", "codec"),
        _agrees("new attribute of an event"),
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
