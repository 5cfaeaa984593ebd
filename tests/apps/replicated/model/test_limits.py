"""A command of a typed class that exceeds a limit fails, and changes nothing."""

import pytest

from bftkit import Replicated, Table, command
from bftkit.apps.replicated import Limits
from bftkit.apps.replicated.execution.results import CommandFailure
from bftkit.apps.replicated.execution.user_code import CommandRunner
from bftkit.apps.replicated.model.machine import TypedMachine
from tests.apps.replicated.model.hosted import run_block


class Store(Replicated):
    rows: Table[str, list[bytes]]
    note: bytes = b""

    @command
    def change(self, key: int, row: int, note: int, result: int) -> bytes:
        self.rows["first"] = []
        self.rows.setdefault("k" * key, []).append(bytes(row))  # in place: it is encoded when the command returns
        self.note = bytes(note)
        return bytes(result)


@pytest.mark.parametrize(
    ("sizes", "error", "setting"),
    [
        ((100, 1, 1, 1), "a key of rows has 108", "max_key_bytes"),
        ((1, 100, 1, 1), "a row of rows has 103", "max_row_bytes"),
        ((1, 1, 100, 1), "the field note has 102", "max_row_bytes"),
        ((1, 1, 1, 100), "the result of change has 102", "max_result_bytes"),
    ],
)
def test_a_command_beyond_a_limit_changes_nothing(sizes, error, setting):
    machine = TypedMachine(Store())
    runner, before = CommandRunner(machine), machine.state_root()
    commands = [machine.interface.procedures["change"].encode(sizes, {})]
    (failure,) = run_block(runner, *commands, limits=Limits(**{setting: 100}))
    assert machine.state_root() == before
    assert isinstance(failure, CommandFailure)
    assert failure.exception == "Rejected"
    assert failure.reason.startswith(f"{error} bytes, and the limit is 100: ")
    assert failure.reason.endswith(setting)
    (result,) = run_block(runner, *commands, limits=Limits(**{setting: int(error[-3:])}))
    assert isinstance(result, bytes)
