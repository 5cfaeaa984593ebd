"""An object of a typed class as a node holds it: behind a `CommandRunner`, with its rows in a database."""

from collections.abc import Callable
from typing import Any

from bftkit import Caller, Replicated
from bftkit.apps.replicated import Limits, encode_call
from bftkit.apps.replicated.execution.blocks import BlockHeader
from bftkit.apps.replicated.execution.results import CommandFailure, Result
from bftkit.apps.replicated.execution.user_code import CommandRunner
from bftkit.apps.replicated.model.machine import TypedMachine
from bftkit.apps.replicated.model.procedures import procedure_of
from bftkit.apps.replicated.state.store import StateStore
from bftkit.chain.storage.database import Database
from tests.apps.replicated.state.states import CountingDatabase

CALLER = Caller("acme", "ann")


def run_block(
    runner: CommandRunner,
    *commands: bytes,
    header: BlockHeader = BlockHeader(1),  # noqa: B008  # frozen
    limits: Limits = Limits(),  # noqa: B008  # frozen
    caller: Caller = CALLER,
) -> list[Result]:
    """Execute one block under version 1, and return its results."""
    results: list[Result] = []
    runner.run(header, 1, limits, [(caller, each) for each in commands], results)
    return results


class Hosted:
    def __init__(self, owner: type[Replicated], database: Database | None = None) -> None:
        self._owner = owner
        self.database: Any = database or CountingDatabase()
        self._start()
        self.store = StateStore.create(self.machine.rows, self.database)

    def _start(self) -> None:
        self.application: Any = self._owner()
        self.machine = TypedMachine(self.application)
        self.runner = CommandRunner(self.machine)

    def call(self, method: Callable[..., Any], *arguments: Any) -> Any:
        """Return the result of a command or query, or its `CommandFailure`."""
        procedure, data = procedure_of(method), encode_call(method, *arguments)
        if procedure.is_query:
            result = self.runner.query(data, 1)
        else:
            (result,) = run_block(self.runner, data)
        return result if isinstance(result, CommandFailure) else procedure.decode_result(result)

    def upgrade(self, header: BlockHeader | None = None) -> None:
        program = self.machine.schema.programs[self.machine.schema.program().version + 1]
        self.runner.upgrade(header or BlockHeader(1), program.version, Limits())

    def commit(self) -> None:
        self.store.commit()

    def restart(self, reopen: Callable[[], Database] | None = None) -> None:
        """Continue from the last commit, with a new object and cold caches."""
        self.database.close()
        self.database = reopen() if reopen else self.database
        self._open()

    def install_snapshot(self, database: Database) -> None:
        """Continue in an empty database, from the stream of the present state."""
        StateStore.create(self.machine.rows, database)
        self.database.close()
        self.database = database
        self._open()

    def _open(self) -> None:
        self._start()
        self.store = StateStore(self.machine.rows, self.database)
