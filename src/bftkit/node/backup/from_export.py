"""Build the start files of a new cluster from an export (decision 0114).

The import runs once, when the cluster is created. Its result is a backup for each group, so members start as they do
after a restore. The genesis records the state's roots, and the SHA-256 of the export as the state's origin.
"""

import json
from codecs import BOM_UTF8
from collections import Counter
from collections.abc import Iterable, Iterator, Sequence
from contextlib import closing
from functools import partial
from hashlib import sha256
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import NamedTuple, cast

from msgspec.structs import replace

from bftkit.app.execution.blocks import BlockHeader, LastBlock, milliseconds_of
from bftkit.app.execution.context import CommandContext
from bftkit.app.execution.executor import Executor
from bftkit.app.execution.shard import Shard
from bftkit.app.execution.state_machine import StateMachine, application_name
from bftkit.app.export.importer import RowImporter
from bftkit.app.export.lines import EXPORT_FORMAT, DataLine, EndLine, ExportHeader, ExportLine, parse_line
from bftkit.app.export.placement import LinePlacement, name_of
from bftkit.app.typed.machine import TypedMachine, typed_machine_in
from bftkit.client.status.node_status import TIME_AHEAD_MS
from bftkit.core.checkpoint import GENERATION_SPAN, Checkpoint, CheckpointCertificate
from bftkit.core.epoch import Genesis
from bftkit.core.ids import DECODE_ERRORS, ZERO_DIGEST
from bftkit.core.limits import RAISE_COMMAND
from bftkit.errors import ConfigurationError, Rejected, StorageError
from bftkit.host.clock import SystemClock
from bftkit.host.storage.plain_file import reading_files, writing_private_file
from bftkit.host.storage.sqlite import SqliteDatabase
from bftkit.node.backup.file import MAX_CHUNK_BYTES, BackupManifest
from bftkit.node.backup.progress import ProgressMeter, ShowProgress
from bftkit.protocol.state.nodes import NodeStore
from bftkit.protocol.state.rows import StateFailure
from bftkit.protocol.state.stream import Trees
from bftkit.protocol.state.versions import StateVersions
from bftkit.protocol.wire.auth import verify

START_POSITION = 1
"""The log position of an imported state.

A node without a state is at position 0, so it fetches the imported state from its peers.
"""
COMMIT_LINES, BUFFER_BYTES = 2_048, 2 << 20
"""The number of lines, and their total size, after which an import writes its buffered data to disk."""
LINE_EXPANSION, MIN_LINE_BYTES = 16, 16 << 20
"""The maximum length of a line as a multiple of `max_row_bytes`, and the lowest value of that maximum."""


def imported_file(directory: Path, group: int) -> Path:
    """Return the path of the start file that `import_export` writes for a group."""
    return directory / f"group-{group}.backup"


class _Line(NamedTuple):
    number: int
    text: bytes
    data: DataLine


def import_export(
    path: Path, application: StateMachine, groups: Sequence[Genesis], directory: Path, show: ShowProgress
) -> list[Genesis]:
    """Validate an export and write a start file for each group, with bounded memory.

    Args:
        path: The export.
        application: A new state machine, which is unusable afterwards.
        groups: The genesis that each group would have without an initial state.
        directory: An empty directory for the start files and for temporary data.
        show: Receives progress reports, and then a summary.

    Returns:
        Each group's genesis with its start, origin, limits and application version, but without `groups`.

    Raises:
        ConfigurationError: The application is not typed, or the file is invalid. The message names the line.
        StorageError: The temporary database cannot be written.
    """
    if (machine := typed_machine_in(application)) is None:
        raise ConfigurationError(f"cannot import {path}: {application_name(application)} is not a `Replicated` class")
    if isinstance(groups[0].arguments, bytes):
        raise ConfigurationError(
            "cannot combine genesis arguments with an initial state: @genesis methods do not run; put the values "
            f"into {path}"
        )
    with closing(_ExportReader(path, show)) as reader:
        try:
            return _Import(reader, machine, groups, directory, show).run()
        except StateFailure as failure:
            raise failure.error from None
        except OSError as error:
            raise ConfigurationError(f"cannot write to {directory}: {error.strerror}") from error


class _ExportReader:
    """Parses and hashes an export in a single pass, so that the hash covers exactly the imported lines."""

    @reading_files()
    def __init__(self, path: Path, show: ShowProgress) -> None:
        if path.exists() and not path.is_file():
            raise ConfigurationError(f"cannot import {path}: it is not a regular file")
        self._path = path
        self.max_line_bytes = MIN_LINE_BYTES
        self._meter = ProgressMeter(show, f"reading {path}", path.stat().st_size)
        self._file = path.open("rb")
        self.hash = sha256()
        self.number = 0
        """The number of the last line that was read."""

    def error(self, number: int, problem: Exception | str) -> ConfigurationError:
        """Return the error to raise for an invalid line."""
        if isinstance(problem, json.JSONDecodeError):
            problem = f"invalid or truncated JSON: {problem.msg} (column {problem.pos + 1}); write one object per line"
        elif isinstance(problem, UnicodeDecodeError):
            problem = f"invalid UTF-8 at byte {problem.start + 1}"
            if number == 1:
                problem += "; expected uncompressed JSON Lines, which `bftkit snapshot export` writes from a backup"
        elif isinstance(problem, Rejected):
            problem = str(problem).replace(RAISE_COMMAND, '"limits" in the header')
        elif not isinstance(problem, (str, TypeError, *DECODE_ERRORS)):
            problem = repr(problem)
        return ConfigurationError(f"{self._path}, line {number}: {problem}")

    def _next(self) -> tuple[bytes, ExportLine | None]:
        """Return the next line that is not blank, with None as its content at the end of the file."""
        try:
            for text in iter(partial(self._file.readline, self.max_line_bytes + 1), b""):
                self.number += 1
                self.hash.update(self._meter.count(text))
                if len(text) > self.max_line_bytes:
                    raise ValueError(f"line too long: more than {self.max_line_bytes:,} bytes; raise max_row_bytes")
                if not text.isspace():
                    return text, parse_line(text.removeprefix(BOM_UTF8) if self.number == 1 else text)
        except (OSError, *DECODE_ERRORS) as error:
            raise self.error(self.number, error) from error
        return b"", None

    def header(self) -> ExportHeader:
        """Read the first line."""
        if not isinstance(line := self._next()[1], ExportHeader):
            raise self.error(
                max(1, self.number),
                f'missing header: keep the first line of an export, or start a new file with {{"format": '
                f'"{EXPORT_FORMAT}"}}',
            )
        return line

    def lines(self) -> Iterator[_Line]:
        """Yield the lines after the header, and check that the file is complete."""
        text, line = self._next()
        count = 0
        while isinstance(line, DataLine):
            count += 1
            yield _Line(self.number, text, line)
            text, line = self._next()
        if isinstance(line, ExportHeader):
            raise self.error(self.number, "unexpected second header")
        if not isinstance(line, EndLine) or not line.end:
            raise self.error(self.number, 'truncated file: expected {"end": true} as the last line')
        if line.lines not in (None, count):
            raise self.error(
                self.number,
                f"wrong number of data lines: expected {line.lines}, found {count}; jq drops each line on which its "
                'filter fails; if you added or removed lines on purpose, update "lines" in the last line',
            )
        if self._next()[1] is not None:
            raise self.error(self.number, 'unexpected line after {"end": true}')

    def close(self) -> None:
        """Close the file."""
        self._file.close()


class _Import:
    """Builds the state of one group after another, so that memory use does not depend on the number of groups."""

    def __init__(
        self,
        reader: _ExportReader,
        machine: TypedMachine,
        groups: Sequence[Genesis],
        directory: Path,
        show: ShowProgress,
    ) -> None:
        self._reader, self._machine, self._groups = reader, machine, groups
        self._directory, self._show = directory, show
        self._header = header = reader.header()
        self._block = BlockHeader(header.generation * GENERATION_SPAN + header.blocks, milliseconds_of(header.time))
        try:
            self._placement = LinePlacement(machine.interface, header, len(groups))
            self._limits = header.raised(groups[0].config.limits)
        except ValueError as error:
            raise reader.error(reader.number, error) from error
        reader.max_line_bytes = max(MIN_LINE_BYTES, LINE_EXPANSION * self._limits.max_row_bytes)
        self._counts, self._renumbered = Counter[str](), Counter[str]()

    def run(self) -> list[Genesis]:
        """Import all groups, and show a summary."""
        if self._machine.interface.genesis or self._machine.timers.state.initial:
            self._show("note: the file is the whole state; @genesis methods and `__init__` add nothing to it")
        if len(self._groups) == 1:
            imported = [self._build(0, (line for line, groups in self._placed() if groups))]
        else:
            imported = [self._build(group, self._read_back(group, file)) for group, file in enumerate(self._split())]
        for name, count in sorted(self._counts.items()):
            renumbered = f" ({self._renumbered[name]:,} renumbered)" if name in self._renumbered else ""
            self._show(f"imported {name}: {count:,}{renumbered}")
        if self._block.time_ms > milliseconds_of(SystemClock().wall_time()) + TIME_AHEAD_MS:
            self._show('warning: "time" in the header is ahead of this machine\'s clock, so timers will stall')
        return imported

    def _placed(self) -> Iterator[tuple[_Line, Sequence[int]]]:
        for line in self._reader.lines():
            try:
                groups = self._placement.groups_of(line.data)
            except Exception as error:  # the application's `__post_init__` may raise anything
                raise self._reader.error(line.number, error) from error
            if groups:
                self._counts[name_of(line.data)] += 1
            yield line, groups

    def _split(self) -> list[Path]:
        """Write each group's lines, prefixed with their line numbers, to a file of their own."""
        files = [self._directory / f"group-{group}.lines" for group in range(len(self._groups))]
        buffers = [bytearray() for _ in files]

        def write(group: int) -> None:
            with files[group].open("ab") as file:  # there may be more groups than file descriptors
                file.write(buffers[group])
            buffers[group].clear()

        for line, groups in self._placed():
            for group in groups:
                buffers[group] += b"%d %b" % (line.number, line.text)
                if len(buffers[group]) * len(files) >= BUFFER_BYTES:
                    write(group)
        for group in range(len(files)):
            write(group)
        return files

    def _read_back(self, group: int, path: Path) -> Iterator[_Line]:
        meter = ProgressMeter(self._show, f"building group {group}", path.stat().st_size)
        with path.open("rb") as file:
            for record in map(meter.count, file):
                number, _, text = record.partition(b" ")
                yield _Line(int(number), text, cast(DataLine, parse_line(text)))
        path.unlink()

    def _build(self, group: int, lines: Iterable[_Line]) -> Genesis:
        """Store a group's lines in a temporary database, and write its start file."""
        version = max(self._header.application_version, self._machine.application_version)
        config = replace(self._groups[group].config, application_version=version, limits=self._limits)
        own = Shard(group, tuple(each.cluster_digest() for each in self._groups))
        with (
            TemporaryDirectory(dir=self._directory) as scratch,
            closing(SqliteDatabase(str(Path(scratch, "rows.sqlite").absolute()))) as database,
        ):
            StateVersions.create(NodeStore(database), Trees(), 0, 0)
            versions = StateVersions.open(self._machine.rows, database)
            importer = RowImporter(self._machine, self._placement)
            with importer.importing(self._block, CommandContext(None, version, config.limits), own):
                self._store(lines, importer, versions)
            self._renumbered += importer.renumbered
            return self._write(group, replace(self._groups[group], config=config))

    def _store(self, lines: Iterable[_Line], importer: RowImporter, versions: StateVersions) -> None:
        size = 0
        for count, line in enumerate(lines, 1):
            try:
                importer.add(line.data)
            except StorageError:
                raise
            except Exception as error:
                raise self._reader.error(line.number, error) from error
            size += len(line.text)
            if count % COMMIT_LINES == 0 or size >= BUFFER_BYTES:
                self._machine.rows.flush()
                versions.commit(0, ())
                size = 0

    def _write(self, group: int, empty: Genesis) -> Genesis:
        origin, executor = self._reader.hash.digest(), Executor(self._machine, empty, verify)
        executor.height, executor.last_block = self._block.height, LastBlock(self._block, origin)
        trees = executor.flush()
        start = Checkpoint(START_POSITION, executor.height, ZERO_DIGEST, *trees.roots)
        genesis, head = Genesis(empty.config, start, origin), trees.head(MAX_CHUNK_BYTES)
        certificate, path = CheckpointCertificate(start, None), imported_file(self._directory, group)
        meter = ProgressMeter(self._show, "writing the start file", head.size)
        with writing_private_file(path) as file:
            file.write(BackupManifest(genesis, (), certificate, head, self._block.time, is_certified=False).encode())
            file.writelines(map(meter.count, self._machine.rows.stream()))
        return genesis
