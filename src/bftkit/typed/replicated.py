"""`Replicated`, the base of typed state machines."""

import inspect
from collections.abc import Iterator
from functools import cache
from random import Random
from types import NoneType
from typing import Any, ClassVar

import msgspec

from bftkit.errors import ConfigurationError, Rejected
from bftkit.execution.context import application_version
from bftkit.execution.user_code import is_local
from bftkit.typed.plain_values import is_nested_too_deep
from bftkit.typed.procedures import Procedure, procedures_of, require_encodable, type_hints
from bftkit.typed.state_codec import StateCodec

_VALUES = (int, float, str, bytes, list, dict, tuple, set, NoneType)
"""Types of values that are meant to be fields."""


class _Named(msgspec.StructMeta):
    """Takes the class keyword `name`, which the metaclass of msgspec does not pass on to `__init_subclass__`."""

    def __new__(
        cls, title: str, bases: tuple[type, ...], body: dict[str, Any], /, *, name: str | None = None, **options: Any
    ) -> "_Named":
        if name is not None:
            if type(name) is not str or not name:
                raise TypeError(f'the name of {title} must be a text that is not empty, such as name="bank"')
            body["__bftkit_name__"] = name
        return super().__new__(cls, title, bases, body, **options)


class Replicated(msgspec.Struct, metaclass=_Named, forbid_unknown_fields=True):
    """A state machine whose fields are the replicated state, and whose methods are commands and queries.

    ::

        class Bank(Replicated):
            accounts: dict[str, int] = {}

            @command
            def deposit(self, name: str, amount: int) -> int:
                self.accounts[name] = self.accounts.get(name, 0) + amount
                return self.accounts[name]

            @query
            def balance(self, name: str) -> int:
                return self.accounts.get(name, 0)

    Every replica has one object of the class, and clients call it with ``await node.call(Bank.deposit, "eve", 5)``.
    Fields, arguments and results need annotations of types that msgspec supports: numbers, texts, bytes, lists, dicts,
    dates, enums, dataclasses, Structs. Dictionaries keep their order. Sets are refused, as each replica would iterate
    over them in another order.

    At each checkpoint, every replica replaces its state by what a snapshot of it contains: equal types everywhere, also
    where a command has stored a value that does not fit its annotation. This takes time in proportion to the state, so
    use `StateMachine` and `LargeStateMachine` for states of more than some 100,000 entries.

    ``class Bank(Replicated, name="bank")`` declares the name by which the cluster and its backups know the application.
    Subclasses inherit it. Without it, that is the name of the class.
    """

    __bftkit_name__: ClassVar[str | None] = None

    def __init_subclass__(cls, **options: Any) -> None:
        super().__init_subclass__(**options)
        own = {name for name in dir(Replicated) if not name.startswith("__")} - {"make_command"}
        taken = sorted(own & {*cls.__dict__, *cls.__dict__.get("__slots__", ())})
        if taken:
            raise TypeError(f"{cls.__name__}.{taken[0]}: Replicated has a method of this name; choose another")
        fields, annotations = cls.__dict__.get("__slots__", ()), inspect.get_annotations(cls)
        for name, value in cls.__dict__.items():
            if isinstance(value, _VALUES) and not name.startswith("__") and name not in {*fields, *annotations}:
                raise TypeError(
                    f"{cls.__name__}.{name} needs an annotation: write `{name}: {type(value).__name__} = ...`"
                )

    def apply(self, data: bytes) -> bytes:
        """Execute an encoded call of a command; return its encoded result."""
        interface = interface_of(type(self))
        procedure, arguments = interface.commands.decode(data)
        version = application_version()
        if procedure is None or (version is not None and procedure.since > version):
            # A program that does not know the command yet must give the same answer as one that does.
            problem = interface.commands.problem
            raise Rejected(problem if version is None else f"version {version} of {problem}")
        return procedure.execute(self, arguments)

    def query(self, data: bytes) -> bytes:
        """Answer an encoded call of a query."""
        queries = interface_of(type(self)).queries
        procedure, arguments = queries.decode(data)
        if procedure is None:
            raise Rejected(queries.problem)
        return procedure.execute(self, arguments)

    def snapshot(self) -> bytes:
        """Return the fields as bytes."""
        return interface_of(type(self)).state.encode(self)

    def restore(self, data: bytes) -> None:
        """Replace the fields by those of a snapshot; raise msgspec.DecodeError if it is malformed."""
        interface_of(type(self)).state.restore(self, data)

    def settle(self) -> None:
        """Replace the fields by what a snapshot of them contains."""
        interface_of(type(self)).state.settle(self)

    def digests(self) -> Iterator[tuple[bytes, bytes]]:
        """Yield the name of each part of the state, such as ``accounts['eve']``, with the digest of its value."""
        return interface_of(type(self)).state.digests(self)

    @property
    def application_version(self) -> int:
        """Return the highest version of the application that this program can run."""
        return interface_of(type(self)).version

    def describe_commands(self, version: int) -> tuple[tuple[str, int, tuple[str, ...]], ...]:
        """Return the commands that exist in a version: names, numbers of required arguments, and their names."""
        procedures = interface_of(type(self)).procedures.values()
        return tuple(each.outline() for each in procedures if not each.is_query and each.since <= version)

    @classmethod
    def make_command(cls, random: Random) -> bytes:
        """Return an encoded call of a random command, for `simulate` and `bftkit check-app`.

        A class may have one of its own, with `encode_call`, where random arguments would all be refused.
        """
        from bftkit.typed.samples import random_command

        return random_command(interface_of(cls), random)

    @classmethod
    def make_query(cls, random: Random) -> bytes:
        """Return an encoded call of a random query, for `bftkit check-app`; empty if the class has none."""
        from bftkit.typed.samples import random_query

        return random_query(interface_of(cls), random)


class _Calls:
    """Decodes calls of some procedures of a class."""

    def __init__(self, owner: type, procedures: list[Procedure], kind: str) -> None:
        self.problem: str = f"{owner.__name__} has no such {kind}, or it takes other arguments"
        """Why a call is refused. Every replica gives the same reason, with any version of Python and msgspec."""
        self._procedures = {procedure.arguments: procedure for procedure in procedures}
        union: Any = None
        for arguments in self._procedures:
            union = arguments if union is None else union | arguments
        self._decode = None if union is None else msgspec.msgpack.Decoder(union).decode

    def decode(self, data: bytes) -> tuple[Procedure | None, Any]:
        """Return the procedure that is called, and its arguments; None if the call is malformed."""
        if self._decode is None:
            return None, None
        try:
            arguments = self._decode(data)
        except Exception as error:
            if is_local(error):
                raise
            return None, None
        procedure = self._procedures[type(arguments)]
        if procedure.may_hide_parts and is_nested_too_deep(data):
            return None, None
        return procedure, arguments


class Interface:
    """What clients can call of a typed class, and how its state is encoded."""

    def __init__(self, owner: type[Replicated]) -> None:
        """Raise ConfigurationError, with one clear sentence, if the class cannot be replicated."""
        name = owner.__name__
        if owner.__struct_config__.frozen:
            raise ConfigurationError(f"{name} is frozen, so no command could change it")
        hints = type_hints(owner, name)
        for field in owner.__struct_fields__:
            require_encodable(hints[field], f"{name}.{field}")
        procedures = list(procedures_of(owner))
        self.procedures: dict[str, Procedure] = {procedure.name: procedure for procedure in procedures}
        """Commands and queries by name."""
        commands = [procedure for procedure in procedures if not procedure.is_query]
        if not commands:
            raise ConfigurationError(f"{name} has no @command, so its state could never change")
        self.commands: _Calls = _Calls(owner, commands, "command")
        self.queries: _Calls = _Calls(owner, [procedure for procedure in procedures if procedure.is_query], "query")
        self.version: int = max(procedure.since for procedure in commands)
        self.state: StateCodec = StateCodec(owner, hints)

    def returns_nothing(self, call: bytes) -> bool:
        """Return whether a call has no result by its annotation."""
        procedure = self.commands.decode(call)[0] or self.queries.decode(call)[0]
        return procedure is not None and procedure.result is NoneType


@cache
def interface_of(owner: type[Replicated]) -> Interface:
    """Return the interface of a typed class; raise ConfigurationError if it cannot be replicated."""
    return Interface(owner)
