"""An object of a typed class as a node holds it: behind a `CommandRunner`, with its rows in a database."""

from collections.abc import Callable
from typing import Any

from bftkit import Replicated, encode_call
from bftkit.app.execution.blocks import BlockHeader
from bftkit.app.execution.requests import CommandFailure
from bftkit.app.execution.user_code import CommandRunner
from bftkit.app.typed.machine import TypedMachine
from bftkit.app.typed.procedures import procedure_of
from bftkit.core.batch import CommittedBatch
from bftkit.core.epoch import Limits
from bftkit.protocol.state.database import Database
from bftkit.protocol.state.versions import StateVersions
from tests.protocol.state.states import CountingDatabase, move_into


class Hosted:
    def __init__(self, owner: type[Replicated], database: Database | None = None) -> None:
        self._owner = owner
        self.database: Any = database or CountingDatabase()
        self._start()
        self.versions = move_into(self.database, self.machine.rows)

    def _start(self) -> None:
        self.application: Any = self._owner()
        self.machine = TypedMachine(self.application)
        self._runner = CommandRunner(self.machine)

    def call(self, method: Callable[..., Any], *arguments: Any) -> Any:
        """Return the result of a command or query, or its `CommandFailure`."""
        procedure, data = procedure_of(method), encode_call(method, *arguments)
        if procedure.is_query:
            result = self._runner.query(data, 1)
        else:
            (result,) = self._runner.run(CommittedBatch(0, 1, [data]))
        return result if isinstance(result, CommandFailure) else procedure.decode_result(result)

    def upgrade(self) -> None:
        program = self.machine.schema.programs[self.machine.schema.program().version + 1]
        self._runner.upgrade(BlockHeader(1), program.version, program.digest, Limits())

    def commit(self) -> None:
        self.machine.rows.flush()
        self.versions.commit(1, ())

    def restart(self, reopen: Callable[[], Database] | None = None) -> None:
        """Continue from the last commit, with a new object and cold caches."""
        self.database.close()
        self.database = reopen() if reopen else self.database
        self._open()

    def install_snapshot(self, database: Database) -> None:
        """Continue in an empty database, from the stream of the present state."""
        move_into(database, self.machine.rows)
        self.database.close()
        self.database = database
        self._open()

    def _open(self) -> None:
        self._start()
        self.versions = StateVersions.open(self.machine.rows, self.database)
