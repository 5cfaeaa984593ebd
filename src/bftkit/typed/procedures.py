"""The methods of a typed state machine that clients call, and how such a call travels.

A call is a msgpack array: the name of the method, then its arguments. Arguments and results are encoded by their
annotations, so no bytes from a client or a peer can create an object that the author of the class did not name.
"""

import inspect
import re
from collections.abc import Callable, Iterator
from functools import cache
from typing import Any, Concatenate, Literal, ParamSpec, TypeVar, get_type_hints, overload

import msgspec
from msgspec import inspect as types

from bftkit.errors import ConfigurationError
from bftkit.typed.plain_values import convert, decode_extension, decode_plain, encode_plain

P = ParamSpec("P")
F = TypeVar("F", bound=Callable[..., Any])

_encode = msgspec.msgpack.Encoder().encode
_MARK = "__bftkit_operation__"


class _Mark(msgspec.Struct, frozen=True):
    """What a decorator has noted at a method."""

    kind: Literal["command", "query"]
    since: int


@overload
def command(method: F, /) -> F: ...
@overload
def command(*, since: int) -> Callable[[F], F]: ...
def command(method: Callable[..., Any] | None = None, /, *, since: int = 1) -> Any:
    """Make a method of a `Replicated` class a command: it is ordered, and every replica executes it.

    It must be deterministic: no clock, no randomness, no I/O. What it raises reaches its caller, see `Rejected` and
    `CommandFailed`. With `since=2` it exists from version 2 of the application on, see `bftkit cluster upgrade`.
    """
    mark = _Mark("command", since)

    def decorate(method: F) -> F:
        setattr(method, _MARK, mark)
        return method

    return decorate if method is None else decorate(method)


def query(method: F) -> F:
    """Make a method of a `Replicated` class a query: a linearizable read, which must not change the state."""
    setattr(method, _MARK, _Mark("query", 1))
    return method


class Procedure:
    """A command or a query of a typed class."""

    def __init__(self, method: Callable[..., Any], mark: _Mark) -> None:
        """Raise ConfigurationError if arguments or result cannot travel."""
        self.method = method
        self.name: str = method.__name__
        self.is_query: bool = mark.kind == "query"
        self.since: int = mark.since
        self._title = method.__qualname__
        if inspect.iscoroutinefunction(method) or inspect.isgeneratorfunction(method):
            raise ConfigurationError(f"{self._title} must be an ordinary method: no `async def`, no `yield`")
        self.signature: inspect.Signature = inspect.signature(method)
        parameters = list(self.signature.parameters.values())[1:]
        hints = type_hints(method, self._title)
        self._by_name = any(parameter.kind is parameter.KEYWORD_ONLY for parameter in parameters)
        fields: list[Any] = []
        for parameter in parameters:
            if parameter.kind in (parameter.VAR_POSITIONAL, parameter.VAR_KEYWORD):
                raise ConfigurationError(f"{self._title} takes `{parameter}`: give it a parameter for each argument")
            field = parameter.name, hints.get(parameter.name, Any)
            fields.append(field if parameter.default is parameter.empty else (*field, parameter.default))
        self.result: Any = hints.get("return", Any)
        for name, annotation in (*((field[0], field[1]) for field in fields), ("its result", self.result)):
            require_encodable(annotation, f"{self._title}: {name}")
        # Required fields come first, as only a keyword-only parameter may follow an optional one.
        fields.sort(key=len)
        try:
            self.arguments: type[msgspec.Struct] = msgspec.defstruct(
                self.name, fields, tag=self.name, array_like=True, forbid_unknown_fields=True, frozen=True, gc=False
            )
        except TypeError:
            raise ConfigurationError(f"{self._title}: a default list or dict must be empty; use None") from None
        self._count = len(fields)
        self.may_hide_parts: bool = any(may_hide_parts(field[1]) for field in fields)
        """Whether arguments may have parts that their types ignore, or of any type."""
        self.decode: Callable[[bytes], msgspec.Struct] = msgspec.msgpack.Decoder(self.arguments).decode
        self._decode_result = msgspec.msgpack.Decoder(self.result, ext_hook=decode_extension).decode

    def outline(self) -> tuple[str, int, tuple[str, ...]]:
        """Return the name, how many arguments are required, and the names of all arguments."""
        fields = msgspec.structs.fields(self.arguments)
        return self.name, sum(field.required for field in fields), tuple(field.name for field in fields)

    def execute(self, machine: Any, arguments: msgspec.Struct) -> bytes:
        """Call the method with decoded arguments; return its encoded result."""
        if self._by_name:
            value = self.method(machine, **msgspec.structs.asdict(arguments))
        else:
            value = self.method(machine, *msgspec.structs.astuple(arguments))
        return encode_plain(value, is_strict=True)

    def decode_result(self, data: bytes) -> Any:
        """Decode the result of a call; raise msgspec.DecodeError if it does not fit the annotation."""
        try:
            return self._decode_result(data)
        except msgspec.ValidationError:
            return convert(decode_plain(data), self.result)  # an integer of more than 64 bits

    def encode(self, arguments: tuple[Any, ...], options: dict[str, Any]) -> bytes:
        """Encode a call; raise TypeError if the arguments do not fit the method."""
        if options or len(arguments) != self._count or self._by_name:
            try:
                bound = self.signature.bind(None, *arguments, **options)
            except TypeError as error:
                raise TypeError(f"{self._title}: {error}") from None
            bound.apply_defaults()
            arguments = tuple(bound.arguments[name] for name in self.arguments.__struct_fields__)
        try:
            data = _encode((self.name, *arguments))
            self.decode(data)
        except (msgspec.MsgspecError, OverflowError, RecursionError, TypeError, UnicodeError) as error:
            names = self.arguments.__struct_fields__
            problem = re.sub(r"`\$\[(\d+)\]", lambda place: f"`{names[int(place[1]) - 1]}", str(error))
            raise TypeError(f"{self._title}: {problem}") from None
        return data


def encode_call(method: Callable[Concatenate[Any, P], Any], /, *args: P.args, **kwargs: P.kwargs) -> bytes:
    """Return a call of a typed class as bytes, as `submit`, `query` and `simulate` take them.

    Raises TypeError if the arguments do not fit the method.
    """
    return procedure_of(method).encode(args, kwargs)


@cache
def procedure_of(method: Callable[..., Any]) -> Procedure:
    """Return the procedure that a decorated method is.

    Raise TypeError if it is neither a command nor a query, ConfigurationError if its parameters are not usable.
    """
    mark = getattr(method, _MARK, None)
    if mark is None:
        name = getattr(method, "__qualname__", repr(method))
        raise TypeError(f"{name} is neither a @command nor a @query; call one as `call(Bank.deposit, ...)`")
    return Procedure(method, mark)


def procedures_of(owner: type) -> Iterator[Procedure]:
    """Yield the procedures of a class, those of its bases included, sorted by name."""
    for name in sorted(dir(owner)):
        method = inspect.getattr_static(owner, name, None)
        if hasattr(method, _MARK):
            yield procedure_of(getattr(owner, name))


def type_hints(owner: Any, title: str) -> dict[str, Any]:
    """Return the annotations of a class or a method; raise ConfigurationError if a name in them is unknown."""
    try:
        return get_type_hints(owner, include_extras=True)
    except NameError as error:
        raise ConfigurationError(f"{title}: {error}; types in annotations must be defined in the module") from None


def require_encodable(annotation: Any, title: str) -> None:
    """Raise ConfigurationError, beginning with `title`, if values of a type cannot travel, or have no fixed order."""
    try:
        for part in _parts(annotation):
            if isinstance(part, types.SetType | types.FrozenSetType):
                raise ConfigurationError(
                    f"{title} has a set, which every replica iterates in another order: use a dict with the values "
                    "as keys, or a sorted list"
                )
            if part is _RECURSION:
                raise ConfigurationError(
                    f"{title} has a type that contains itself, but a snapshot keeps no references: use keys of a dict"
                )
            if isinstance(part, types.DictType) and isinstance(part.key_type, _NO_KEYS):
                raise ConfigurationError(f"{title} has a dict whose keys are objects: use texts, numbers or tuples")
            if isinstance(part, types.CustomType):
                raise ConfigurationError(f"{title} has the type {part.cls.__name__}, which msgpack cannot hold")
    except TypeError as error:
        raise ConfigurationError(f"{title}: {error}") from None


def may_hide_parts(annotation: Any) -> bool:
    """Return whether decoding skips parts of an encoded value, or accepts parts of any type."""
    for part in _parts(annotation):
        if isinstance(part, types.AnyType | types.DataclassType | types.TypedDictType):
            return True
        if isinstance(part, types.StructType) and not part.forbid_unknown_fields:
            return True
    return False


_RECURSION = types.NoneType()
"""Stands for a type that contains itself."""

_NO_KEYS = types.StructType | types.DataclassType | types.TypedDictType | types.DictType | types.ListType
"""Types that are no keys in msgpack."""


def _parts(annotation: Any) -> Iterator[types.Type]:
    """Yield the description of a type and of all types in it."""
    waiting: list[Any] = [(types.type_info(annotation), ())]
    while waiting:
        part, around = waiting.pop()
        if isinstance(part, types.Type):
            yield part
            owner = getattr(part, "cls", None)
            if owner is not None and owner in around:
                yield _RECURSION
                continue
            around = (*around, owner)
            waiting += [(getattr(part, name), around) for name in part.__struct_fields__]
        elif isinstance(part, types.Field):
            waiting.append((part.type, around))
        elif isinstance(part, tuple):
            waiting += [(item, around) for item in part]
