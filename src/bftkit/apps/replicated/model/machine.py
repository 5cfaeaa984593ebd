"""Run a replicated class as the state machine of a node or a tool."""

from collections.abc import Callable, Iterable, Iterator
from decimal import Context
from functools import cache, partial
from hashlib import sha256
from random import Random
from typing import Any, NamedTuple

import msgspec

from bftkit.apps.replicated.execution.context import command_context, current_context
from bftkit.apps.replicated.execution.error_codes import ErrorCode, rejection
from bftkit.apps.replicated.execution.hooks import AT_ONCE, Hook
from bftkit.apps.replicated.execution.lanes import is_built_in
from bftkit.apps.replicated.execution.rules import active_rules
from bftkit.apps.replicated.execution.user_code import require_standard_limits
from bftkit.apps.replicated.model.active_schema import ActiveSchema, Calls, Program
from bftkit.apps.replicated.model.checks import Checks, active_checks, checks_of
from bftkit.apps.replicated.model.events import declared_events
from bftkit.apps.replicated.model.governance import Governor, current_governor
from bftkit.apps.replicated.model.guard.constants import require_constant_defaults
from bftkit.apps.replicated.model.guard.reach import guard_classes
from bftkit.apps.replicated.model.hooks import (
    END_OF_BLOCK,
    ON_EVIDENCE,
    GenesisMethod,
    call_genesis,
    genesis_methods,
    marked_hooks,
    migration_of,
    run_migration,
)
from bftkit.apps.replicated.model.indexes.entries import INDEX_ROWS
from bftkit.apps.replicated.model.keys import shown_key
from bftkit.apps.replicated.model.outside_state import require_declared_context, require_stateless
from bftkit.apps.replicated.model.procedures import Procedure, name_in, procedures_of, sampler_of, validate_check
from bftkit.apps.replicated.model.publishing import PrivateMethod, private_methods
from bftkit.apps.replicated.model.replicated import Part, Replicated, StateField, application_name
from bftkit.apps.replicated.model.samples import random_call
from bftkit.apps.replicated.model.schema import SCHEMA_ROW
from bftkit.apps.replicated.model.timers import LIBRARY_FIELDS, Timers
from bftkit.apps.replicated.model.transaction import (
    LIBRARY_ATTRIBUTES,
    PART,
    STATE,
    ObjectState,
    ReportLargeField,
    undeclared_attribute,
)
from bftkit.apps.replicated.model.values import ValueCodec, classes_in
from bftkit.apps.replicated.state.rows import Rows, StateFailure
from bftkit.apps.replicated.state.stream import Trees, whole_stream
from bftkit.errors import ApplicationError, ConfigurationError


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
        rows = [each for field in self.fields.values() for each in field.values.classes]
        require_stateless((part.owner for part in self.parts), rows)
        self.part_of: dict[Procedure, Part] = _place_procedures(self.parts)
        """The part that implements each command and query."""
        procedures = list(self.part_of)
        private = private_methods(self.parts[0])
        self.procedures: dict[str, Procedure] = {
            each.name: each for each in procedures if not each.schema.is_internal and each.name not in private
        }
        """The commands and queries that are neither internal nor private, by name."""
        commands = [procedure for procedure in procedures if not procedure.is_query]
        self.checks: Checks = checks_of(owner)
        _validate_checks(self.checks, {each: self.part_of[each] for each in commands})
        self._public = [each for each in commands if not each.is_internal and each.name not in private]
        self._public_queries = [each for each in self.procedures.values() if each.is_query]
        if not self._public:
            if withheld := [private[each.name] for each in commands if each.name in private]:
                raise ConfigurationError(f"{owner.__name__} offers no @command: {withheld[0].refusal()}")
            raise ConfigurationError(f"{owner.__name__} has no @command that is not internal: define at least one")
        self.events: dict[type, ValueCodec] = declared_events(part.owner for part in self.parts)
        self.hooks: list[tuple[Part, str, Callable[..., None]]] = [
            (part, *hook) for part in self.parts for hook in marked_hooks(part.owner, END_OF_BLOCK)
        ]
        """The `@end_of_block` methods in execution order, each with its part and its name."""
        self.evidence_hooks: list[tuple[Part, str, Callable[..., None]]] = [
            (part, *hook) for part in self.parts for hook in marked_hooks(part.owner, ON_EVIDENCE)
        ]
        """The `@on_evidence` methods, in the same form."""
        self.migration: Callable[..., None] | None = migration_of(self.parts)
        self.program: Program = Program(
            self.parts,
            {name: field for name, field in self.fields.items() if field.is_listed},
            procedures,
            self.events,
            self._hook_names(),
            private,
        )
        self.commands: Calls = self.program.commands
        self.queries: Calls = self.program.queries
        self.genesis: list[tuple[Part, GenesisMethod]] = [
            (part, method) for part in reversed(self.parts) for method in genesis_methods(part.owner)
        ]
        """The `@genesis` methods in execution order: each part comes before the class that contains it."""
        self.version: int = self.program.version
        self.versions: list[Interface] = [*self._previous(owner), self]
        """The earlier versions that the class declares, oldest first, followed by this one."""
        self.own_commands: Callable[[Random], bytes] | None = sampler_of(owner, "command")
        """The class's `@sample_command` function, if any."""
        self.own_queries: Callable[[Random], bytes] | None = sampler_of(owner, "query")
        self._is_guarded = False

    def guard(self) -> None:
        """Guard the application's own code, once. A program that only calls the class does not need that."""
        if not self._is_guarded:
            entries = [each.__name__ for each in self._methods_of_blocks()]
            guard_classes((part.owner for part in self.parts), self._value_classes(), entries)
            self._is_guarded = True

    def _methods_of_blocks(self) -> Iterator[Callable[..., Any]]:
        yield from (each.method for each in self.part_of if not each.is_query)
        yield from (check for checks in self.checks.values() for _, check in checks)
        yield from (hook for _, _, hook in (*self.hooks, *self.evidence_hooks))
        if self.migration is not None:
            yield self.migration

    def require_constant_defaults(self) -> None:
        """Raise ConfigurationError if the default of a field or of an attribute differs between processes."""
        for part in self.parts:
            require_constant_defaults(part.owner, part.fields)
        for kind in self._value_classes():
            require_constant_defaults(
                kind, getattr(kind, "__struct_fields__", getattr(kind, "__dataclass_fields__", ()))
            )

    def _value_classes(self) -> list[type]:
        """Return the classes in the rows, arguments, results and events."""
        codecs = [each.values for each in self.fields.values()] + [each.results for each in self.part_of]
        types = [*(each.layout.annotation for each in codecs), *(each.arguments for each in self.part_of), *self.events]
        return [each for kind in types for each in classes_in(kind)]

    def _hook_names(self) -> Iterator[tuple[str, str]]:
        yield from (("end_of_block", part.prefix + name) for part, name, _ in self.hooks)
        yield from (("on_evidence", part.prefix + name) for part, name, _ in self.evidence_hooks)
        for command, checks in self.checks.items():
            yield from ((f"{command}.check", part.prefix + check.__name__) for part, check in checks)

    def _previous(self, owner: Any) -> list[Interface]:
        if owner.__bftkit_previous__ is None:
            return []
        previous = interface_of(owner.__bftkit_previous__)
        if previous.name != self.name:
            raise ConfigurationError(
                f"version {self.version} is named {self.name}, but its previous version is named {previous.name}: "
                "declare the cluster's application name in both classes, with `name=...`"
            )
        self.program.require_extends(previous.program.schema.without_retired())
        return previous.versions

    def make_command(self, random: Random) -> bytes:
        """Return an encoded call to a random command."""
        if self.own_commands is not None:
            return self.own_commands(random)
        return self._sample(random.choice(self._public), "command", random)

    def make_query(self, random: Random) -> bytes:
        """Return an encoded call to a random query, or empty bytes if the class has no queries."""
        if self.own_queries is not None:
            return self.own_queries(random)
        return self._sample(random.choice(self._public_queries), "query", random) if self._public_queries else b""

    def _sample(self, procedure: Procedure, kind: str, random: Random) -> bytes:
        """Return a random call, using the sampler of an enclosing part if there is one and its call is published."""
        for owner in self.part_of[procedure].classes[1:]:
            if (sampler := sampler_of(owner, kind)) and name_in(call := sampler(random)) not in self.program.private:
                return call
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
        title = command.method.__qualname__
        if command.is_open and command.schema.is_internal:
            raise ConfigurationError(f"the command {title} is both open and internal: remove one of the options")
        if command.is_open and not any(part.prefix == own.prefix for part, _ in checks.get(command.name, ())):
            raise ConfigurationError(
                f"the open command {title} has no check: add a method with `@{command.method.__name__}.check` that "
                "refuses unknown keys"
            )


@cache
def interface_of(owner: type) -> Interface:
    """Return the interface of a typed class.

    Raises:
        ConfigurationError: The class cannot be replicated.
    """
    return Interface(owner)


class _Instance(NamedTuple):
    """An instance of one version of the application."""

    interface: Interface
    application: Replicated
    targets: dict[str, Replicated]
    """The part that implements each command and query, by name."""


def _instance_of(interface: Interface, newest: Replicated) -> _Instance:
    """Return an instance of a version that shares the rows of the newest version's instance."""
    owner: type[Replicated] = interface.parts[0].owner
    application = newest if type(newest) is owner else object.__new__(owner)
    application.__dict__[STATE] = newest.__dict__[STATE]
    # Create the tables now, so that a command needs the same stack depth whether or not it is the first to use one.
    for part in interface.parts:
        for field in part.fields.values():
            if field.keys is not None:
                field.__get__(part.of(application))
    targets = {procedure.name: part.of(application) for procedure, part in interface.part_of.items()}
    return _Instance(interface, application, targets)


def _private_from(active: Program, programs: Iterable[Program]) -> dict[str, PrivateMethod]:
    """Return the private methods of a version, and those of later versions unless this version offers them.

    A block is validated before its predecessors are executed, and one of those may upgrade the class.
    """
    later = {name: each for other in programs if other.version > active.version for name, each in other.private.items()}
    return {name: each for name, each in later.items() if name not in active.offered} | active.private


def _initial_rows(application: Replicated) -> dict[bytes, bytes]:
    state: ObjectState = application.__dict__[STATE]
    if state.initial is not None:
        return state.initial
    return state.run(lambda: dict(state.rows.application.items()), may_write=False)


class TypedMachine:
    """Executes encoded calls on an instance of a replicated class, or on the previous versions that it declares.

    Once wrapped, only commands can modify the instance. The active schema selects the version that runs them.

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
        self.interface: Interface = interface_of(type(application))
        """The newest version, which need not be active yet."""
        require_declared_context([part.owner for part in self.interface.parts])
        for version in self.interface.versions:
            _ = version.program.module_objects  # performs the lazy imports before any call can
            version.guard()
        self.application_version: int = self.interface.version
        """The highest version of the application that this program can run."""
        self.make_command: Callable[[Random], bytes] = self.interface.make_command
        self.make_query: Callable[[Random], bytes] = self.interface.make_query
        initial = _initial_rows(application)
        self._state: ObjectState = ObjectState()
        self._state.initial, self._state.arguments = initial, application.__dict__[STATE].arguments
        application.__dict__[STATE] = self._state
        self._instances = {each.program: _instance_of(each, application) for each in self.interface.versions}
        self.rows: Rows = self._state.rows
        """The rows that make up the replicated state."""
        self.timers: Timers = Timers(self._state, list(self._instances))
        self.schema: ActiveSchema = self.timers.schema
        self.governor: Governor = Governor(self._state, self.schema)
        self.rows.put(initial)
        self._private = {program: _private_from(program, self._instances) for program in self._instances}

    def require_published(self, call: bytes, program: Program) -> None:
        """Raise Rejected if a call names a method that is private while a version is active. Any thread may ask."""
        if (private := self._private[program]) and (method := private.get(name_in(call))):
            raise method.refusal()

    @property
    def decimal_context(self) -> Context:
        """Return the decimal context of the active version."""
        return self.schema.program().decimal_context

    @property
    def at_end(self) -> list[Hook]:
        """Return the `@end_of_block` hooks."""
        interface, application, _ = self._instances[self.schema.program()]
        return [
            Hook(part.prefix + name, partial(self._run_hook, hook, part.of(application)))
            for part, name, hook in interface.hooks
        ]

    def on_evidence(self, validator: bytes) -> list[Hook]:
        """Return the `@on_evidence` hooks for one offender."""
        interface, application, _ = self._instances[self.schema.program()]
        return [
            Hook(part.prefix + name, partial(self._run_hook, hook, part.of(application), validator))
            for part, name, hook in interface.evidence_hooks
        ]

    @property
    def name(self) -> str:
        """Return the application's name."""
        return self.interface.name

    @property
    def has_genesis(self) -> bool:
        """Return whether any loaded version has a `@genesis` method."""
        return any(each.genesis for each in self.interface.versions)

    def begin(self, version: int) -> None:
        """Write the initial rows and schema of a version, which must be loaded."""
        program, initial = self.schema.programs[version], self._state.initial or {}
        if active_rules().guards_code:
            self._instances[program].interface.require_constant_defaults()
        if version != self.application_version:
            owner, (arguments, options) = type(self._instances[program].application), self._state.arguments
            try:
                initial = _initial_rows(owner(*arguments, **options))
            except Exception as error:
                raise ConfigurationError(
                    f"cannot create version {version} of {program.name} with the constructor arguments of version "
                    f"{self.application_version}: {error!r}"
                ) from error
        self.rows.clear()
        self.rows.put(initial)
        self.schema.begin(version)

    def upgrade(self, version: int, run: Callable[[Hook], bool]) -> None:
        """Switch to a loaded version. `run` runs its migration, and returns its success."""
        program = self.schema.programs[version]
        interface, application, _ = self._instances[program]

        def migrate(method: Callable[..., None]) -> None:
            self._state.limits = command_context().limits
            current_governor.set(self.governor)
            run_migration(method, application)

        self.schema.upgrade(
            program, lambda: not interface.migration or run(Hook("@migration", partial(migrate, interface.migration)))
        )

    def join_chain(self, genesis_hash: bytes) -> None:
        """Name the chain whose blocks this machine executes."""
        self._state.genesis_hash = genesis_hash

    def report_large_fields(self, report: ReportLargeField) -> None:
        """Set the callback that is invoked on the execution thread when a plain field grows too large."""
        self._state.report_large_field = report

    def apply(self, command: bytes) -> bytes:
        """Execute an encoded command call and return the encoded result."""
        interface = self._instances[self.schema.program()].interface
        if is_built_in(command):
            return self.governor.execute(command, is_query=False)
        procedure, arguments = interface.commands.decode(command)
        if (context := current_context()) is not None:
            self._state.limits = context.limits
        if procedure is None or procedure.is_internal:
            raise rejection(ErrorCode.NO_SUCH_COMMAND, interface.name, interface.version)
        if procedure.name in interface.checks:
            self._run_checks(procedure, command)
        return self._run(procedure, arguments)

    def check_open(self, command: bytes) -> None:
        """Run the checks of a call from a key that signs for itself, in the current command context. Write nothing.

        Raises:
            Rejected: The active version has no such open command, or a check refuses the call.
            Exception: A check has raised it.
        """
        procedure, _ = self._find_command(command)
        if is_built_in(command):
            return self.governor.check_open(command)
        if procedure is None or procedure.is_internal or not procedure.is_open:
            raise rejection(ErrorCode.NOT_OPEN, self.interface.name, self.schema.selected.version)
        self._state.limits = command_context().limits
        return self._run_checks(procedure, command)

    def query(self, request: bytes) -> bytes:
        """Run an encoded query call and return the encoded answer."""
        program = self.schema.program()
        if is_built_in(request):
            return self.governor.execute(request, is_query=True)
        self.require_published(request, program)
        procedure, arguments = program.queries.decode(request)
        if procedure is None or procedure.is_internal:
            raise rejection(ErrorCode.NO_SUCH_QUERY, self.interface.name)
        return self._run(procedure, arguments)

    def _find_command(self, call: bytes) -> tuple[Procedure | None, Any]:
        return self.schema.program().commands.decode(call)

    def genesis(self, arguments: dict[str, Any]) -> None:
        """Call the `@genesis` methods of the active version."""
        interface, application, _ = self._instances[self.schema.program()]
        methods = [(part.of(application), each) for part, each in interface.genesis]
        self._run_hook(partial(call_genesis, methods, values=arguments), application)

    def _run_checks(self, procedure: Procedure, call: bytes) -> None:
        current_governor.set(self.governor)
        for check in active_checks(self._instances[self.schema.selected].application, procedure.name):
            # Each check gets its own copy.
            _, arguments = self._find_command(call)
            self._state.run(procedure.check, check, arguments, may_write=False)

    def next_due_ms(self) -> int | None:
        """Return the time at which a backfill or a timer needs the next block, in Unix milliseconds."""
        return AT_ONCE if self.schema.has_backfill() else self.timers.next_due_ms()

    def due(self, time_ms: int) -> Iterable[Hook]:
        """Advance any backfill, and return the scheduled commands that are due at `time_ms`."""
        self.schema.program()  # no block runs without the program for its state
        if self.schema.has_backfill():
            self.schema.backfill()
        due_ms = self.timers.next_due_ms()
        if due_ms is None or due_ms > time_ms:
            return ()
        timers = self.timers.take_due(time_ms)
        return (Hook(each.name, partial(self._run_scheduled, each.call), each.caller) for each in timers)

    def _run_scheduled(self, call: bytes) -> None:
        procedure, arguments = self._find_command(call)
        if procedure is None:
            raise rejection(ErrorCode.NO_SUCH_COMMAND, self.interface.name, command_context().application_version)
        self._state.limits = command_context().limits
        self._run_checks(procedure, call)
        self._run(procedure, arguments)

    def _run_hook(self, hook: Callable[..., None], target: Replicated, *arguments: Any) -> None:
        self._state.limits = command_context().limits
        current_governor.set(self.governor)
        self._state.run(hook, target, *arguments, may_write=True)

    def _run(self, procedure: Procedure, arguments: msgspec.Struct) -> bytes:
        state: ObjectState = self.application.__dict__[STATE]
        if state is not self._state:
            raise StateFailure(ApplicationError("another node uses the same application instance: create one per node"))
        current_governor.set(self.governor)
        target = self._instances[self.schema.selected].targets[procedure.name]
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


Application = Replicated | TypedMachine
"""What a node runs: an instance of a replicated class, which tools may already have wrapped."""


def state_machine_of(application: object) -> TypedMachine:
    """Return the state machine of an application.

    Raises:
        ConfigurationError: The object, or the interpreter's settings, do not allow replication.
    """
    require_standard_limits()
    if isinstance(application, TypedMachine):
        return application
    if isinstance(application, Replicated):
        return TypedMachine(application)
    if isinstance(application, type):
        name = application.__name__
        raise ConfigurationError(f"expected an instance of {name}, got the class itself: write {name}()")
    raise ConfigurationError(
        f"invalid application: {type(application).__name__} does not derive from bftkit.Replicated; keep raw "
        "data in a Table[bytes, bytes] of such a class, or use bftkit.Validator to keep the state yourself"
    )
