"""An instance of a class with its database: the first state, the execution of blocks, and queries.

The library's tree has these rows, so the app hash covers them::

    origin        the name of the class and its limits, which never change
    header        the last block that has run commands or timers
    number KEY    the number of the last transaction that a validator has signed
"""

import os
from collections.abc import Iterator, Mapping, Sequence
from contextlib import contextmanager
from dataclasses import dataclass
from pathlib import Path
from typing import Any, Final

import msgspec

from bftkit.apps.replicated.execution.blocks import BlockHeader, after_block
from bftkit.apps.replicated.execution.context import Caller
from bftkit.apps.replicated.execution.error_codes import ErrorCode, rejection
from bftkit.apps.replicated.execution.first_state import run_genesis
from bftkit.apps.replicated.execution.limits import Limits
from bftkit.apps.replicated.execution.results import Result, value_of
from bftkit.apps.replicated.execution.user_code import CommandRunner
from bftkit.apps.replicated.export.files import read_export, write_export
from bftkit.apps.replicated.model.machine import TypedMachine
from bftkit.apps.replicated.model.schema import decode_schema
from bftkit.apps.replicated.node.failure_log import FailureLog
from bftkit.apps.replicated.node.transaction import Transaction
from bftkit.apps.replicated.state.rows import StateFailure
from bftkit.apps.replicated.state.store import StateStore, stored_label
from bftkit.apps.replicated.state.stream import Trees
from bftkit.chain import Block, Database, Genesis, Storage
from bftkit.core.ids import canonical, digest_of
from bftkit.errors import ConfigurationError, NotReady

DATABASE_FILE: Final = "state.db"
"""The name of the database in the data directory."""

_ORIGIN, _HEADER, _NUMBER = b"origin", b"header", b"number "


@dataclass(frozen=True)
class FirstState:
    """How the state before the first block is made. It must be the same for all nodes."""

    limits: Limits
    genesis_arguments: Mapping[str, Any] | None
    export: str | os.PathLike[str] | None


class _Position(msgspec.Struct, frozen=True, array_like=True):
    """The last block that a database contains. The first state has the hash of the genesis as its block's."""

    genesis_hash: bytes
    height: int
    block_hash: bytes


@dataclass(frozen=True)
class Summary:
    """The state after one block of the chain, without its rows."""

    position: _Position
    trees: Trees
    header: BlockHeader
    """The last block that the class has seen."""
    numbers: Mapping[bytes, int]
    """The number of each validator's last transaction."""
    due_ms: int | None
    """The Unix time in milliseconds at which the next timer is due, or None if there is no timer."""

    @property
    def app_hash(self) -> bytes:
        """The hash of all rows."""
        return digest_of("app hash", self.trees.roots)

    def is_due(self, time_ms: int) -> bool:
        """Return whether a next block with this time would run a timer."""
        return self.due_ms is not None and self.due_ms <= max(time_ms, self.header.time_ms)


class State:
    """The state of one node. The methods block, and any thread may call them.

    `execute` and `commit` alternate. Outside these two, the rows show the committed state, so no reader sees a part of
    a block, or a block that is not final.
    """

    executed: Summary
    """The state on which the next block builds."""
    committed: Summary
    """The state in the database, which readers see."""

    def __init__(self, machine: TypedMachine, genesis: Genesis, first: FirstState, log: FailureLog) -> None:
        self._machine, self._rows = machine, machine.rows
        self._genesis, self._first = genesis, first
        self._runner = CommandRunner(machine, log.note)
        machine.report_large_fields(log.note_large_field)
        self._database: Database | None = None

    def open(self, storage: Storage) -> None:
        """Load the stored state or, before the first block, make the first one.

        Raises:
            ConfigurationError: The first state is invalid, or the stored one has another chain, class or limits.
            StorageError: The database is damaged, or the disk has failed.
        """
        with self._rows.lock:
            try:
                self._database = storage.open_database(DATABASE_FILE)
                label = stored_label(self._database)
                position = msgspec.msgpack.decode(label, type=_Position) if label else None
                # Until a block has confirmed the first state, it is made again, so that an operator can correct it.
                if position is None or position.block_hash == position.genesis_hash:
                    self._create(self._database)
                else:
                    self._load(self._database, position)
            except StateFailure as failure:
                raise failure.error from None

    def _create(self, database: Database) -> None:
        machine, first, genesis, header = self._machine, self._first, self._genesis, BlockHeader()
        if genesis.parent_hash and genesis.initial_height > 1:
            raise ConfigurationError(
                f"the genesis continues a halted chain, but {DATABASE_FILE} is missing; copy it from a stopped node"
            )
        if first.export is None:
            run_genesis(machine, first.genesis_arguments or {}, machine.application_version, first.limits)
            self._store = StateStore.create(self._rows, database)
        else:
            self._rows.clear()
            self._store = StateStore.create(self._rows, database)
            header = read_export(Path(first.export), machine, first.limits, self._store.commit)
        origin = canonical((machine.interface.name, first.limits))
        self._rows.put_library({_ORIGIN: origin, _HEADER: canonical(header)})
        position = _Position(genesis.hash, genesis.initial_height - 1, genesis.hash)
        self._store.commit(canonical(position))
        self.executed = self.committed = self._summary(position, header, dict.fromkeys(genesis.validator_set.keys, 0))

    def _load(self, database: Database, position: _Position) -> None:
        # The genesis of a restarted chain names the last block of the halted one.
        if position.genesis_hash != self._genesis.hash and position.block_hash != self._genesis.parent_hash:
            raise ConfigurationError(
                f"{DATABASE_FILE} holds the state of another genesis, at height {position.height}; give each chain a "
                "data directory of its own, and let a node commit the last block of a halted chain before its restart"
            )
        self._store, get = StateStore(self._rows, database), self._rows.library.get
        self._require_program(*msgspec.msgpack.decode(get(_ORIGIN) or b"", type=tuple[str, Limits]))
        header = msgspec.msgpack.decode(get(_HEADER) or b"", type=BlockHeader)
        numbers = {key: int.from_bytes(get(_NUMBER + key) or b"") for key in self._genesis.validator_set.keys}
        self.executed = self.committed = self._summary(position, header, numbers)

    def _require_program(self, name: str, limits: Limits) -> None:
        machine = self._machine
        if name != machine.interface.name:
            raise ConfigurationError(f"the stored state belongs to {name}, not to {machine.interface.name}")
        if limits != self._first.limits:
            raise ConfigurationError(f"the limits of a chain never change: pass {limits}")
        if (version := decode_schema(machine.schema.encoded()).version) != machine.application_version:
            raise self._rows.fail(
                ConfigurationError(
                    f"the stored state has version {version} of {name}, but the class has version "
                    f"{machine.application_version}; run version {version}, or export the state and start a new chain"
                )
            )
        machine.schema.program()  # compares the schemas

    def _summary(self, position: _Position, header: BlockHeader, numbers: Mapping[bytes, int]) -> Summary:
        return Summary(position, self._rows.flush(), header, numbers, self._runner.next_due_ms())

    def execute(self, block: Block, transactions: Sequence[Transaction], own_key: bytes) -> list[Result]:
        """Apply the next block in memory, and return the results of the commands that `own_key` has signed.

        The class sees only the blocks that have commands or due timers, so an empty block does not run its hooks.

        Raises:
            ApplicationError: A command raised an exception that may be specific to this machine.
            StorageError: The database is damaged, or the disk has failed.
        """
        results: list[Result] = []
        own: list[Result] = []

        def calls() -> Iterator[tuple[Caller, bytes]]:
            for transaction in transactions:
                for command in transaction.commands:
                    yield Caller(transaction.key.hex()), command
                    if transaction.key == own_key:
                        own.append(results[-1])
                    results[-1] = b""  # short commands of another validator may have long results

        with self._whole_block():
            parent, header = self.committed, self.committed.header
            numbers = {each.key: each.number for each in transactions}
            changes = {_NUMBER + key: number.to_bytes(8) for key, number in numbers.items()}
            if transactions or parent.is_due(block.time_ms):
                time_ms = max(block.time_ms, header.time_ms)  # an imported state may have a later time
                header = BlockHeader(header.height + 1, time_ms, block.header.parent_hash, block.proposer.hex())
                self._runner.run(header, self._machine.application_version, self._first.limits, calls(), results)
                changes[_HEADER] = canonical(header)
            self._rows.put_library(changes)
            position = _Position(self._genesis.hash, block.height, block.hash)
            self.executed = self._summary(position, header, {**parent.numbers, **numbers})
            self._rows.show(parent.trees)
        return own

    def commit(self) -> None:
        """Write the executed block to the database, and show it to readers.

        Raises:
            StorageError: The database is damaged, or the disk has failed.
        """
        with self._whole_block():
            self._rows.show(self.executed.trees)
            # No sync is needed. After a power failure, the validator executes the lost blocks again.
            self._store.commit(canonical(self.executed.position))
            self.committed = self.executed

    @property
    def has_garbage(self) -> bool:
        """Whether the database still holds rows that were deleted all at once."""
        return self._store.has_garbage

    def collect(self) -> None:
        """Remove a bounded part of those rows.

        Raises:
            StorageError: The database is damaged, or the disk has failed.
        """
        with self._rows.lock:
            if self._database is not None:
                self._store.collect()

    @contextmanager
    def _whole_block(self) -> Iterator[None]:
        """Keep all readers from seeing a part of a block, also after the block has failed."""
        with self._rows.lock:
            self._require_open()
            try:
                yield
            except BaseException as error:
                self._rows.fail(NotReady(f"the node has failed while it executed a block: {error}", is_final=True))
                raise

    def query(self, request: bytes) -> bytes:
        """Run a query on the committed state.

        Raises:
            Rejected: The query has refused the request, or its answer is too long.
            CommandFailed: The query has raised another exception.
            NotReady: The state is closed.
            StorageError: The database is damaged.
        """
        limits = self._first.limits
        with self._rows.lock, after_block(header := self.committed.header, limits):
            self._require_open()
            answer = value_of(self._runner.query(request, header.height))
        if len(answer) > limits.max_answer_bytes:
            raise rejection(ErrorCode.ANSWER_TOO_LARGE, len(answer), limits.max_answer_bytes)
        return answer

    def export(self, path: Path) -> None:
        """Write the committed rows to a new file.

        Raises:
            ConfigurationError: The file exists, or its directory does not.
            NotReady: The state is closed.
            StorageError: The file cannot be written, or the database is damaged.
        """
        with self._rows.lock:
            self._require_open()
            write_export(path, self._machine, self.committed.header, self._first.limits)

    def _require_open(self) -> None:
        if self._database is None:
            raise NotReady("the node has stopped", is_final=True)
        if self._rows.failure is not None:
            raise self._rows.failure

    def close(self) -> None:
        """Close the database, after the running block or query."""
        with self._rows.lock:
            database, self._database = self._database, None
            if database is not None:
                database.close()
