"""Adapt a typed application to the state machine interface used by the node, the simulator and the tools."""

from collections.abc import Callable, Iterable, Iterator
from decimal import Context
from functools import cache, partial
from hashlib import sha256
from random import Random
from typing import Any

import msgspec

from bftkit.app.execution.blocks import block, require_time
from bftkit.app.execution.context import acting_as, caller, command_context, current_context
from bftkit.app.execution.events import current_events
from bftkit.app.execution.hooks import AT_ONCE, Hook
from bftkit.app.execution.state_machine import SCHEMA_QUERY, StateMachine, application_class, application_name
from bftkit.app.typed.active_schema import ActiveSchema, Calls, Program
from bftkit.app.typed.checks import Checks, active_checks, checks_of
from bftkit.app.typed.events import declared_events
from bftkit.app.typed.first_state import GenesisMethod, call_genesis, genesis_methods
from bftkit.app.typed.hooks import END_OF_BLOCK, ON_CHANGE, ON_EVIDENCE, marked_hooks
from bftkit.app.typed.indexes.entries import INDEX_ROWS
from bftkit.app.typed.keys import decode_key, shown_key
from bftkit.app.typed.outside_state import decimal_context_of, require_stateless
from bftkit.app.typed.procedures import Procedure, procedures_of, sampler_of, validate_check
from bftkit.app.typed.replay import KEYED_CALL, ClaimOutcome, ClaimState, ReplayRecords, keyed_call_in
from bftkit.app.typed.replicated import Part, Replicated, StateField
from bftkit.app.typed.samples import random_call
from bftkit.app.typed.schema import SCHEMA_ROW, Schema, changes, decode_schema
from bftkit.app.typed.signed import verified_call
from bftkit.app.typed.timers import LIBRARY_FIELDS, Timers
from bftkit.app.typed.transaction import (
    LIBRARY_ATTRIBUTES,
    PART,
    STATE,
    ObjectState,
    ReportLargeField,
    undeclared_attribute,
)
from bftkit.app.typed.values import ValueCodec
from bftkit.errors import ApplicationError, ConfigurationError, Rejected
from bftkit.protocol.error_codes import ErrorCode, rejection
from bftkit.protocol.state.rows import Rows, StateFailure
from bftkit.protocol.state.stream import Trees, whole_stream
from bftkit.protocol.wire.signed_transaction import TRANSACTION_LABEL

Application = StateMachine | Replicated
"""An application that a node can run: an instance of a typed class, or a bytes state machine."""


class Interface:
    """The fields, commands, queries and hooks of a typed class and its parts."""

    def __init__(self, owner: type) -> None:
        """Collect and validate the fields and methods of a typed class.

        Raises:
            ConfigurationError: The class cannot be replicated.
        """
        self.name: str = application_name(owner)
        self.parts: list[Part] = list(Part(owner).walk())
        """The application class itself, followed by its nested parts."""
        fields = [field for part in self.parts for field in part.fields.values()]
        if len({field.name for field in fields}) < len(fields):
            raise ConfigurationError(
                f"duplicate field name in {owner.__name__}: a field reuses a name that `renamed_from` declares; "
                "rename the field"
            )
        self.fields: dict[str, StateField] = {field.name: field for field in fields if field.part is None}
        if any(name.startswith(LIBRARY_FIELDS) for name in self.fields):
            raise ConfigurationError(f"reserved part name in {owner.__name__}: bftkit; rename the part")
        for field in self.fields.values():
            _ = field.values, field.default  # accessing these properties validates the field
        rows = (each for field in self.fields.values() for each in field.values.classes)
        require_stateless((part.owner for part in self.parts), rows)
        self.part_of: dict[Procedure, Part] = _place_procedures(self.parts)
        """The part that implements each command and query."""
        procedures = list(self.part_of)
        self.procedures: dict[str, Procedure] = {each.name: each for each in procedures if not each.schema.is_internal}
        """The commands and queries that clients can call, by name."""
        commands = [procedure for procedure in procedures if not procedure.is_query]
        self.checks: Checks = checks_of(owner)
        _validate_checks(self.checks, {each: self.part_of[each] for each in commands})
        self._public = [procedure for procedure in commands if not procedure.is_internal]
        if not self._public:
            raise ConfigurationError(f"{owner.__name__} has no @command for clients: define at least one")
        self.events: dict[type, ValueCodec] = declared_events(part.owner for part in self.parts)
        prefixes = [part.prefix for part in self.parts]
        self.program: Program = Program(self.name, self.fields, procedures, prefixes, self.events)
        self.commands: Calls = self.program.own.commands
        self.queries: Calls = self.program.own.queries
        self.hooks: dict[str, list[tuple[Part, str, Callable[..., None]]]] = {
            mark: [(part, *hook) for part in self.parts for hook in marked_hooks(part.owner, mark)]
            for mark in (END_OF_BLOCK, ON_CHANGE, ON_EVIDENCE)
        }
        self.genesis: list[tuple[Part, GenesisMethod]] = [
            (part, method) for part in reversed(self.parts) for method in genesis_methods(part.owner)
        ]
        """The `@genesis` methods in execution order: each part comes before the class that contains it."""
        self.version: int = max(procedure.since for procedure in commands)
        self.own_commands: Callable[[Random], bytes] | None = sampler_of(owner, "command")
        """The class's `@sample_command` function, if any."""
        self.own_queries: Callable[[Random], bytes] | None = sampler_of(owner, "query")

    def table(self, name: str) -> StateField:
        """Return the table called `name`.

        Raises:
            Rejected: There is no such table. The message lists the available tables.
        """
        tables = {field.name: field for field in self.fields.values() if field.keys is not None}
        if name not in tables:
            raise Rejected(f"unknown table {name!r} in {self.name}; available tables: {', '.join(tables) or 'none'}")
        return tables[name]

    def procedure_in(self, call: bytes) -> Procedure | None:
        """Return the command or query that an encoded call invokes, or None if the call is invalid."""
        return self.commands.decode(call)[0] or self.queries.decode(call)[0]

    def make_command(self, random: Random) -> bytes:
        """Return an encoded call to a random command."""
        if self.own_commands is not None:
            return self.own_commands(random)
        return self._sample(random.choice(self._public), "command", random)

    def make_query(self, random: Random) -> bytes:
        """Return an encoded call to a random query, or empty bytes if the class has no queries."""
        if self.own_queries is not None:
            return self.own_queries(random)
        return self._sample(random.choice(self.queries.procedures), "query", random) if self.queries.procedures else b""

    def _sample(self, procedure: Procedure, kind: str, random: Random) -> bytes:
        """Return a random call, using the sampler of an enclosing part if there is one."""
        for owner in self.part_of[procedure].classes[1:]:
            if (sampler := sampler_of(owner, kind)) is not None:
                return sampler(random)
        return random_call(procedure, random)


def _place_procedures(parts: list[Part]) -> dict[Procedure, Part]:
    """Map each procedure to its part.

    Raises:
        ConfigurationError: Two procedures have the same name.
    """
    placed: dict[Procedure, Part] = {}
    by_name: dict[str, Part] = {}
    for part in parts:
        for procedure in procedures_of(part.owner):
            first = by_name.setdefault(procedure.name, part)
            if first is not part or any(each.name == procedure.name and each is not procedure for each in placed):
                application, name = parts[0].owner.__name__, procedure.name
                raise ConfigurationError(
                    f"duplicate method name: {application}.{first.prefix}{name} and "
                    f"{application}.{part.prefix}{name}; rename one, and use each class as a part only once"
                )
            placed[procedure] = part
    return placed


def _validate_checks(checks: Checks, commands: dict[Procedure, Part]) -> None:
    """Raise ConfigurationError unless each check fits a command, and each open command has a check in its own part."""
    by_name = {each.name: each for each in commands}
    for name, declared in checks.items():
        for part, check in declared:
            if name not in by_name:
                raise ConfigurationError(
                    f"invalid check {check.__qualname__}: {name} is not a command of {part.classes[0].__name__}; a "
                    "check must not have the same name as its command"
                )
            validate_check(check, by_name[name])
    for command, own in commands.items():
        is_guarded = any(part.prefix == own.prefix for part, _ in checks.get(command.name, ()))
        if command.is_open and (command.schema.is_internal or not is_guarded):
            raise ConfigurationError(
                f"the open command {command.method.__qualname__} has no check: add a method with "
                f"`@{command.method.__name__}.check` that refuses unknown keys; the command cannot be internal"
            )


@cache
def interface_of(owner: type) -> Interface:
    """Return the interface of a typed class.

    Raises:
        ConfigurationError: The class cannot be replicated.
    """
    return Interface(owner)


class TypedMachine:
    """Wraps an instance of a typed class as a `StateMachine`.

    Once wrapped, only commands can modify the instance.

    All methods raise `StateFailure` after a database error.
    """

    def __init__(self, application: Replicated) -> None:
        """Wrap `application`, starting from its initial field values.

        Raises:
            ConfigurationError: The application cannot be replicated.
        """
        if PART in application.__dict__:
            raise ConfigurationError(
                f"cannot run this {type(application).__name__} instance: it is a part of a larger application; pass "
                "the whole application to the node"
            )
        if undeclared := sorted(application.__dict__.keys() - LIBRARY_ATTRIBUTES):
            raise ConfigurationError(undeclared_attribute(application, undeclared[0]))
        self.application = application
        self.interface: Interface = interface_of(application_class(application))
        self.decimal_context: Context = decimal_context_of([part.owner for part in self.interface.parts])
        self.__bftkit_name__: str = self.interface.name
        self.__bftkit_class__: type = type(application)
        self.application_version: int = self.interface.version
        """The highest version of the application that this program can run."""
        self.make_command: Callable[[Random], bytes] = self.interface.make_command
        self.make_query: Callable[[Random], bytes] = self.interface.make_query
        earlier: ObjectState = application.__dict__[STATE]
        initial = earlier.initial
        if initial is None:
            initial = earlier.run(lambda: dict(earlier.rows.application.items()), may_write=False)
        self._state: ObjectState = ObjectState()
        application.__dict__[STATE] = self._state
        self._state.initial = initial
        self._objects = {procedure.name: part.of(application) for procedure, part in self.interface.part_of.items()}
        # Create the tables now, so that a command needs the same stack depth whether or not it is the first to use one.
        for part in self.interface.parts:
            for field in part.fields.values():
                if field.keys is not None:
                    field.__get__(part.of(application))
        self.rows: Rows = self._state.rows
        """The rows that make up the replicated state.

        The executor adds its own rows, and the node moves all rows into its database.
        """
        self.__bftkit_rows__: Rows = self.rows
        self.timers: Timers = Timers(self._state, self.interface.program)
        self.schema: ActiveSchema = self.timers.schema
        self.__bftkit_schema__: ActiveSchema = self.schema
        self.records: ReplayRecords = ReplayRecords(self._state)
        self.__bftkit_hooks__: TypedMachine = self
        self.rows.put(initial)
        if self.interface.genesis:
            self.genesis: Callable[[dict[str, Any]], None] = self._genesis

    @property
    def at_end(self) -> list[Hook]:
        """Return the `@end_of_block` hooks."""
        return self._hooks(END_OF_BLOCK) if self.interface.hooks[END_OF_BLOCK] else []

    @property
    def on_change(self) -> list[Hook]:
        """Return the `@on_change` hooks."""
        return self._hooks(ON_CHANGE)

    @property
    def on_evidence(self) -> list[Hook]:
        """Return the `@on_evidence` hooks."""
        return self._hooks(ON_EVIDENCE)

    def changes_from(self, schema: Schema) -> list[str]:
        """Describe what an upgrade from `schema` to this program would change, including any skipped initialization."""
        interface = self.interface
        parts = {part.prefix[:-1] for part, _ in interface.genesis if part.prefix not in schema.parts}
        initial = (key for key in self._state.initial or () if not key.startswith(INDEX_ROWS))
        fields = {decode_key(key)[0] for key in initial} - schema.fields.keys()
        return [
            *changes(schema, interface.program.schema),
            *(f"does not run the @genesis of {name}" for name in sorted(parts)),
            *(f"does not store the value that `__init__` gives to {name}" for name in sorted(fields)),
        ]

    def pending_changes(self) -> list[str]:
        """Describe what an upgrade of the current state to this program would change."""
        return self.changes_from(decode_schema(data)) if (data := self.schema.encoded()) else []

    def report_large_fields(self, report: ReportLargeField) -> None:
        """Set the callback that is invoked on the execution thread when a plain field grows too large."""
        self._state.report_large_field = report

    def apply(self, command: bytes) -> bytes:
        """Execute an encoded command call and return the encoded result."""
        commands = self.schema.binding().commands
        keyed = keyed_call_in(command) if command.startswith(KEYED_CALL) else None
        call = command if keyed is None else keyed.call
        procedure, arguments = commands.decode(call)
        if procedure is None and command.startswith(TRANSACTION_LABEL):
            return self._apply_transaction(command, commands)
        context, version = current_context(), None
        if context is not None:
            version, self._state.limits = context.application_version, context.limits
        if procedure is None or procedure.is_internal or (version is not None and procedure.since > version):
            # A program that does not know the command yet must give the same answer as one that does.
            raise rejection(ErrorCode.NO_SUCH_COMMAND, self.interface.name, version or self.application_version)
        if keyed is not None:
            admit = partial(self._run_checks, procedure, call) if procedure.name in self.interface.checks else None
            claim = keyed.claim(caller())
            return self.records.apply(claim, command_context(), admit, partial(self._run, procedure, arguments))
        if procedure.name in self.interface.checks:
            self._run_checks(procedure, call)
        return self._run(procedure, arguments)

    def _apply_transaction(self, command: bytes, commands: Calls) -> bytes:
        """Execute a signed transaction, without trusting that its relay has checked it."""
        if (events := current_events.get()) is not None:
            events.skip()  # until it is admitted: a refused transaction may be forged, or be executed later
        relay = command_context()
        self._state.limits = relay.limits
        claim, procedure, call, arguments = verified_call(command, commands, relay)

        def admit() -> None:
            self._run_checks(procedure, call)
            if events is not None:
                events.begin_transaction()

        with acting_as(claim.caller):
            return self.records.apply(claim, relay, admit, partial(self._run, procedure, arguments))

    def query(self, request: bytes) -> bytes:
        """Run an encoded query call and return the encoded answer."""
        binding = self.schema.binding()
        if request == SCHEMA_QUERY:
            return self.schema.encoded()
        procedure, arguments = binding.queries.decode(request)
        if procedure is None or procedure.is_internal:
            if request.startswith(TRANSACTION_LABEL):
                return self._check_transaction(request, binding.commands)
            raise rejection(ErrorCode.NO_SUCH_QUERY, self.interface.name)
        return self._run(procedure, arguments)

    def _check_transaction(self, transaction: bytes, commands: Calls) -> bytes:
        """Return empty bytes if a transaction passes its checks, or the `ClaimOutcome` that makes them unnecessary."""
        relay = command_context()
        require_time(relay.limits)
        claim, procedure, call, _ = verified_call(transaction, commands, relay)
        if (earlier := self.records.find(claim)) is not None:
            return earlier.encode()
        # The last block of an idle group may be old, so only the execution can tell that a transaction is early.
        if block().time_ms >= claim.valid_ms.stop:
            return ClaimOutcome(ClaimState.LATE).encode()
        with acting_as(claim.caller):
            self._run_checks(procedure, call)
        return b""

    def _find_command(self, call: bytes) -> tuple[Procedure | None, Any]:
        return self.schema.binding().commands.decode(call)

    def _genesis(self, arguments: dict[str, Any]) -> None:
        parts = self.schema.binding().schema.parts
        methods = [(part.of(self.application), each) for part, each in self.interface.genesis if part.prefix in parts]
        self._run_hook(partial(call_genesis, methods, values=arguments), self.application)

    def _run_checks(self, procedure: Procedure, call: bytes) -> None:
        for check in active_checks(self.application, procedure.name):
            # Each check gets its own copy. Only the active schema decodes a call identically in all programs.
            _, arguments = self._find_command(call)
            self._state.run(procedure.check, check, arguments, may_write=False)

    def next_due_ms(self) -> int | None:
        """Return the time at which a backfill or a timer needs the next block (see `BlockHooks`)."""
        return AT_ONCE if self.schema.has_backfill() else self.timers.next_due_ms()

    def due(self, time_ms: int) -> Iterable[Hook]:
        """Expire replay records, advance any backfill, and return the scheduled commands that are due at `time_ms`."""
        self.records.expire(time_ms)
        if self.schema.has_backfill():
            self.schema.backfill()
        due_ms = self.timers.next_due_ms()
        if due_ms is None or due_ms > time_ms:
            return ()
        timers = self.timers.take_due(time_ms)
        return (Hook(each.name, partial(self._run_scheduled, each.call), each.client) for each in timers)

    def after_commands(self) -> None:
        """Store the block's replay records (see `BlockHooks`)."""
        self.records.save()

    def _run_scheduled(self, call: bytes) -> None:
        procedure, arguments = self._find_command(call)
        if procedure is None:
            raise rejection(ErrorCode.NO_SUCH_COMMAND, self.interface.name, command_context().application_version)
        self._state.limits = command_context().limits
        self._run_checks(procedure, call)
        self._run(procedure, arguments)

    def _hooks(self, mark: str) -> list[Hook]:
        return [
            Hook(part.prefix + name, partial(self._run_hook, hook, part.of(self.application)))
            for part, name, hook in self.interface.hooks[mark]
            if part.prefix in self.schema.binding().schema.parts
        ]

    def _run_hook(self, hook: Callable[..., None], target: Replicated, *arguments: Any) -> None:
        self._state.limits = command_context().limits
        self._state.run(hook, target, *arguments, may_write=True)

    def _run(self, procedure: Procedure, arguments: msgspec.Struct) -> bytes:
        state: ObjectState = self.application.__dict__[STATE]
        if state is not self._state:
            raise StateFailure(ApplicationError("another node uses the same application instance: create one per node"))
        target = self._objects[procedure.name]
        return state.run(procedure.execute, target, arguments, state.limits, may_write=not procedure.is_query)

    # -- for tests and tools: the node uses `rows` ------------------------------------------------

    def state_root(self) -> bytes:
        """Return the digest of the application's rows."""
        return self.rows.flush().roots[0]

    def snapshot(self) -> bytes:
        """Encode all of the application's rows as a snapshot that preserves the tree's shape."""
        return b"".join(whole_stream(self.rows.nodes, Trees(application=self.rows.flush().application)))

    def restore(self, data: bytes) -> None:
        """Replace all rows in memory.

        Raises:
            StateDamaged: `data` is not a valid snapshot.
        """
        self.rows.restore((data,))

    def digests(self) -> Iterator[tuple[bytes, bytes]]:
        """Yield the name of each row, such as ``accounts['eve']``, with the digest of its value."""
        fields = self.interface.fields
        lengths = [field.row for field in fields.values() if field.keys is not None]
        for key, value in self.rows.application.items():
            if key not in lengths and not key.startswith((SCHEMA_ROW + b".", INDEX_ROWS)):
                yield shown_key(key).encode(errors="backslashreplace"), sha256(value).digest()


def typed_machine_in(machine: StateMachine) -> TypedMachine | None:
    """Return the `TypedMachine` that `machine` is or wraps, or None if the application is not typed."""
    inner = getattr(machine, "__wrapped__", machine)
    return inner if isinstance(inner, TypedMachine) else None


def state_machine_of(application: Application) -> StateMachine:
    """Return the state machine of an application, which is the application itself unless it is typed.

    Raises:
        ConfigurationError: A typed class cannot be replicated.
    """
    return TypedMachine(application) if isinstance(application, Replicated) else application


def command_maker_of(factory: Callable[[], Application]) -> Callable[[Random], bytes] | None:
    """Return the random command generator of an application class or factory, or None if it has none."""
    kind: Any = factory
    if isinstance(kind, type) and Replicated in kind.__mro__:
        return interface_of(kind).make_command
    own: Callable[[Random], bytes] | None = getattr(factory, "make_command", None)
    return own
