"""The `@command` and `@query` decorators, and the encoding of calls.

A call is a msgpack array: the name of the method, then its arguments. Arguments and results are encoded by their
annotations, so no bytes from a peer can create an object that the author of the class did not name.
"""

import inspect
import re
from collections.abc import Callable, Iterator
from copy import deepcopy
from decimal import getcontext
from functools import cache, cached_property, partial, wraps
from random import Random
from threading import get_ident
from typing import Any, Concatenate, Literal, Protocol, Self, cast, overload

import msgspec

from bftkit.apps.replicated.execution.error_codes import ErrorCode, rejection
from bftkit.apps.replicated.execution.limits import Limits
from bftkit.apps.replicated.execution.user_code import isolated, run_check
from bftkit.apps.replicated.model.checks import active_checks, declare_check
from bftkit.apps.replicated.model.encoding import dump, require_bounded
from bftkit.apps.replicated.model.outside_state import has_mutable_defaults
from bftkit.apps.replicated.model.replicated import METHOD_DECIMALS, application_class
from bftkit.apps.replicated.model.schema import MethodSchema
from bftkit.apps.replicated.model.transaction import STATE, ObjectState
from bftkit.apps.replicated.model.values import (
    Layout,
    ValueCodec,
    class_attributes,
    encoding_problem,
    equality_is_whole,
    require_bounded_decimals,
    require_bounded_flags,
    require_encodable,
    require_unchanged,
    signature_of,
    type_hints,
)
from bftkit.apps.replicated.state.rows import StateFailure
from bftkit.core.bounds import MAX_NAME
from bftkit.errors import ConfigurationError

BUILT_IN = "bftkit."
"""The prefix of the names of the library's own methods and fields."""

_MARK = "__bftkit_operation__"
_SAMPLES = "__bftkit_samples__"


class _Mark(msgspec.Struct, frozen=True):
    """The options that `@command` or `@query` attaches to a method."""

    kind: Literal["command", "query"]
    is_internal: bool = False
    former_name: str = ""
    is_retired: bool = False
    is_open: bool = False


class CommandMethod[**P, R](Protocol):
    """The static type of a method decorated with `@command`."""

    __name__: str
    __qualname__: str

    def __call__(self, application: Any, /, *args: P.args, **kwargs: P.kwargs) -> R:
        """Call the command directly on an application instance."""
        ...

    def __hash__(self) -> int: ...

    @overload
    def __get__(self, application: None, owner: type | None = None, /) -> Self: ...
    @overload
    def __get__(self, application: object, owner: type | None = None, /) -> Callable[P, R]: ...

    def check[F: Callable[..., Any]](self, method: F, /) -> F:
        """Register a precondition of the command, which refuses a call by raising `Rejected`.

        Every node runs the check just before the command, whether a node, a timer or another method calls it. If
        the check raises, the command fails without running. The check may use `caller()`, must be deterministic, and
        must not change the state.

        Args:
            method: A method with the same parameters as the command.

        Returns:
            The same method.

        Raises:
            ConfigurationError: `method` is not an ordinary method in the body of a class.
        """
        ...


@overload
def command[**P, R](method: Callable[Concatenate[Any, P], R], /) -> CommandMethod[P, R]: ...
@overload
def command[**P, R](
    *,
    internal: bool = False,
    open_to_all: bool = False,
    renamed_from: str = "",
    retired: bool = False,
) -> Callable[[Callable[Concatenate[Any, P], R]], CommandMethod[P, R]]: ...
def command(
    method: Callable[..., Any] | None = None,
    /,
    *,
    internal: bool = False,
    open_to_all: bool = False,
    renamed_from: str = "",
    retired: bool = False,
) -> Any:
    """Mark a method of a `Replicated` class as a command, which is ordered and then executed by every node.

    A command must be deterministic: no clock, randomness or I/O. If it raises, its changes are rolled back, and its
    caller receives `Rejected` or `CommandFailed`.

    Args:
        method: The method, if the decorator is used without arguments.
        internal: Whether the command is available only to `schedule`, and not to `call`.
        open_to_all: Whether any Ed25519 key may call the command, without an account. An open command must have a
            check, which should refuse unknown keys.
        renamed_from: The command's original name, which encoded calls continue to use.
        retired: Whether only the timers of earlier versions may still call the command. A later version may then
            delete it.

    Returns:
        The decorated method, or a decorator if `method` is omitted.
    """
    mark = _Mark("command", internal, renamed_from, retired, open_to_all)
    return partial(_marked, mark) if method is None else _marked(mark, method)


@overload
def query[F: Callable[..., Any]](method: F, /) -> F: ...
@overload
def query[F: Callable[..., Any]](*, renamed_from: str = "", retired: bool = False) -> Callable[[F], F]: ...
def query(method: Callable[..., Any] | None = None, /, *, renamed_from: str = "", retired: bool = False) -> Any:
    """Mark a method of a `Replicated` class as a query, which is a linearizable read of the state.

    Args:
        method: The method, if the decorator is used without arguments.
        renamed_from: The query's original name, which encoded calls continue to use.
        retired: Whether the query is disabled. A later version may then delete it.

    Returns:
        The decorated method, or a decorator if `method` is omitted.
    """
    mark = _Mark("query", False, renamed_from, retired)
    return partial(_marked, mark) if method is None else _marked(mark, method)


def _refuse_check(name: str, method: object) -> None:
    raise ConfigurationError(f"invalid check of {name}: only a command has checks; a query raises `Rejected` itself")


def _run_as(
    name: str, instance: Any, method: Callable[..., Any], arguments: tuple[Any, ...], options: dict[str, Any]
) -> Any:
    """Call a method, and record meanwhile which command or query is running."""
    state: ObjectState = instance.__dict__[STATE]
    outer, state.running = state.running, (id(instance), name)
    try:
        return method(instance, *arguments, **options)
    finally:
        state.running = outer


def _is_super_call(instance: Any, method: Callable[..., Any], name: str) -> bool:
    """Return whether an override is calling the command that it overrides.

    The override has passed the checks already, and may have changed the state since.
    """
    is_overridden = inspect.unwrap(getattr(type(instance), method.__name__)) is not inspect.unwrap(method)
    return is_overridden and instance.__dict__[STATE].running == (id(instance), name)


def _marked[F: Callable[..., Any]](mark: _Mark, method: F) -> F:
    """Wrap a method so that a direct call runs as a transaction, just like a call from the node."""
    is_command, name = mark.kind == "command", mark.former_name or method.__name__
    copies_defaults = has_mutable_defaults(method)

    def run_checks(application: Any, arguments: tuple[Any, ...], options: dict[str, Any]) -> None:
        checks = active_checks(application, name)
        if checks and not _is_super_call(application, method, name):
            bound = signature_of(method).bind(application, *arguments, **options)
            bound.apply_defaults()
            for check in checks:
                application.__dict__[STATE].run(
                    partial(run_check, check, *bound.args[1:], **bound.kwargs), may_write=False
                )

    @wraps(method)
    def call(application: Any, /, *arguments: Any, **options: Any) -> Any:
        state: ObjectState = application.__dict__[STATE]
        if copies_defaults:
            bound = signature_of(method).bind(application, *arguments, **options)
            for key, parameter in bound.signature.parameters.items():
                bound.arguments.setdefault(key, deepcopy(parameter.default))
            arguments, options = bound.args[1:], bound.kwargs
        if state.thread == get_ident():
            if is_command:
                run_checks(application, arguments, options)
            return _run_as(name, application, method, arguments, options)
        if is_command and state.initial is not None:
            raise RuntimeError(
                "cannot call a command directly on an instance owned by a node: write `await "
                f"node.call({method.__qualname__}, ...)`"
            )

        def checked() -> Any:
            result = _run_as(name, application, method, arguments, options)
            procedure_of(call).results.encode(result)  # an ill-typed result fails the call, as on a node
            return result

        run = isolated(application_class(application).__bftkit_decimals__ or getcontext())
        try:
            if is_command:
                run(run_checks, application, arguments, options)
            return run(state.run, checked, may_write=is_command)
        except StateFailure as failure:
            raise failure.error from None

    setattr(call, _MARK, (mark, method))
    if is_command:
        vars(call)["check"] = partial(declare_check, name)
    else:
        vars(call)["check"] = partial(_refuse_check, name)
    return cast(F, call)


def sample_command[S: Callable[[Random], bytes]](function: S) -> S:
    """Mark a function in a `Replicated` class that generates commands for `check-app`.

    By default the tool uses random arguments, which the application might always reject.

    Args:
        function: Takes a `random.Random` (and no `self`) and returns a call encoded with `encode_call`.

    Returns:
        The function as a static method.
    """
    return _sampler("command", function)


def sample_query[S: Callable[[Random], bytes]](function: S) -> S:
    """Mark a function in a `Replicated` class that generates queries for `check-app`.

    Args:
        function: Takes a `random.Random` (and no `self`) and returns a call encoded with `encode_call`.

    Returns:
        The function as a static method.
    """
    return _sampler("query", function)


def _sampler[S: Callable[[Random], bytes]](kind: str, function: S) -> S:
    function = getattr(function, "__func__", function)  # type checkers want `@staticmethod` below the decorator
    setattr(function, _SAMPLES, kind)
    return cast(S, staticmethod(function))


class Procedure:
    """A command or a query of a typed class."""

    def __init__(self, method: Callable[..., Any], mark: _Mark) -> None:
        """Validate a method's signature and build its argument and result codecs.

        Raises:
            ConfigurationError: The method's arguments or result cannot be serialized.
        """
        self.method = method
        self.name: str = mark.former_name or method.__name__
        """The name that identifies the method in encoded calls."""
        self.is_query: bool = mark.kind == "query"
        self._title = method.__qualname__
        if inspect.iscoroutinefunction(method) or inspect.isgeneratorfunction(method):
            raise ConfigurationError(f"{self._title} must be an ordinary method, not a coroutine or generator")
        self.signature: inspect.Signature = signature_of(method)
        parameters = list(self.signature.parameters.values())[1:]
        hints = type_hints(method, self._title)
        self._has_keywords = any(parameter.kind is parameter.KEYWORD_ONLY for parameter in parameters)
        fields: list[Any] = []
        for parameter in parameters:
            if parameter.kind in (parameter.VAR_POSITIONAL, parameter.VAR_KEYWORD):
                raise ConfigurationError(
                    f"unsupported variadic parameter `{parameter}` in {self._title}: use a named parameter for each "
                    "argument"
                )
            field = parameter.name, hints.get(parameter.name, Any)
            fields.append(field if parameter.default is parameter.empty else (*field, parameter.default))
        self.result: Any = hints.get("return", Any)
        for name, annotation, *_ in fields:
            require_encodable(annotation, f"{self._title}: {name}")
            require_bounded_flags(annotation, f"{self._title}: {name}")
        self.results: ValueCodec = ValueCodec(self.result, f"{self._title}: its result", is_stored=False)
        # Required fields come first, as only a keyword-only parameter may follow an optional one.
        fields.sort(key=len)
        try:
            self.arguments: type[msgspec.Struct] = msgspec.defstruct(
                self.name, fields, tag=self.name, array_like=True, forbid_unknown_fields=True, frozen=True, gc=False
            )
        except TypeError:
            raise ConfigurationError(f"{self._title}: a default list or dict must be empty; use None") from None
        self._count, self._fields = len(fields), fields
        self.layout: Layout = Layout(self.arguments, self._title, is_call=True)
        self.decode: Callable[[bytes], msgspec.Struct] = self.layout.decode
        self.is_plain: bool = all(field[1] in (bool, bytes, float, int, str) and len(field) == 2 for field in fields)
        """Whether all arguments are required scalars, so that the wire form of a call needs no conversion."""
        shape = self.layout.shape
        self._defaults = shape.trailing_defaults
        # `==` ignores the class of an IntEnum or a NamedTuple, and a time zone without a fixed offset.
        is_lenient = any(each.kind in ("array", "enum", "time") for each in list(shape.walk())[1:])
        self._equality_is_whole = equality_is_whole(self.arguments) and not is_lenient
        self._needs_wire_form = bool(
            self._defaults or self.layout.has_objects or any(each.max_keys for each in shape.walk())
        )
        schema = MethodSchema(
            mark.kind, shape, self.results.layout.shape, mark.is_internal, mark.is_retired, mark.is_open
        )
        self.schema: MethodSchema = schema
        self.is_internal: bool = schema.is_internal or schema.is_retired
        """Whether the method is unavailable to `call`, so that only timers can call it."""
        self.is_open: bool = schema.is_open
        """Whether a key that signs for itself may call the command, unless the command `is_internal`."""
        self.has_decimals: bool = any(each.kind == "Decimal" for each in schema.arguments.walk())
        self.has_maps: bool = any(each.kind in ("object", "dict") for each in schema.arguments.walk())
        self.may_nest: bool = any(each.kind in ("Any", "Raw") for each in schema.arguments.walk())
        """Whether the argument types allow unbounded nesting."""

    @cached_property
    def by_name(self) -> Layout:
        """Return the layout that represents the arguments as a single JSON object."""
        return Layout(
            msgspec.defstruct(f"{self.name}_arguments", self._fields, forbid_unknown_fields=True), self._title
        )

    def execute(self, machine: Any, arguments: msgspec.Struct, limits: Limits) -> bytes:
        """Call the method and return its encoded result.

        Raises:
            Rejected: A command's result is too large.
        """
        if self._has_keywords:
            value = _run_as(self.name, machine, self.method, (), msgspec.structs.asdict(arguments))
        else:
            value = _run_as(self.name, machine, self.method, msgspec.structs.astuple(arguments), {})
        result = self.results.encode(value)
        if not self.is_query and len(result) > limits.max_result_bytes:
            raise rejection(ErrorCode.RESULT_TOO_LARGE, len(result), limits.max_result_bytes, self.name)
        return result

    def check(self, check: Callable[..., object], arguments: msgspec.Struct) -> None:
        """Call one of the command's checks, which may modify `arguments`."""
        if self._has_keywords:
            run_check(check, **msgspec.structs.asdict(arguments))
        else:
            run_check(check, *msgspec.structs.astuple(arguments))

    def decode_result(self, data: bytes) -> Any:
        """Decode the result of a call.

        Raises:
            DECODE_ERRORS: The result does not match the return annotation.
        """
        if self.results.classes and (
            context := getattr(self.method, METHOD_DECIMALS, None)
        ):  # a `__post_init__` may compute
            return isolated(context)(self.results.decode_newer, data)
        return self.results.decode_newer(data)

    def encode(self, arguments: tuple[Any, ...], options: dict[str, Any]) -> bytes:
        """Encode a call.

        Defaults are omitted, so that a cluster which lacks a new attribute or argument accepts the call.

        Raises:
            TypeError: The arguments do not match the signature or cannot be encoded losslessly.
        """
        if options or len(arguments) != self._count or self._has_keywords:
            try:
                bound = self.signature.bind(None, *arguments, **options)
            except TypeError as error:
                raise TypeError(f"{self._title}: {error}") from None
            bound.apply_defaults()
            arguments = tuple(bound.arguments[name] for name in self.arguments.__struct_fields__)
        return self.encode_fields(arguments)

    def encode_fields(self, arguments: tuple[Any, ...]) -> bytes:
        """Encode a call from one value per field of `self.arguments`.

        Raises:
            TypeError: A value is invalid.
        """
        try:
            data = self.layout.encode((self.name, *arguments))
            if self.may_nest:
                require_bounded(data)
            if self._needs_wire_form:
                data = without_defaults(self.name, self.layout.decode_wire(data), self._defaults)
            arrived = msgspec.structs.astuple(self.decode(data))
            if self.has_decimals:
                require_bounded_decimals(arrived)
            if not self._equality_is_whole or arrived != arguments:
                require_unchanged(arguments, arrived)
        except (msgspec.MsgspecError, ArithmeticError, RecursionError, TypeError, UnicodeError) as error:
            names = self.arguments.__struct_fields__
            problem = encoding_problem(arguments, error)
            problem = re.sub(r"`\$\[(\d+)\]", lambda place: f"`{names[int(place[1]) - 1]}", problem)
            raise TypeError(f"{self._title}: {problem}") from None
        return data


def without_defaults(name: str, wire: msgspec.Struct, defaults: list[bytes]) -> bytes:
    """Encode a call from its wire form, omitting trailing arguments that equal their `defaults`."""
    arguments = list(msgspec.structs.astuple(wire))
    for default in reversed(defaults):
        if dump(arguments[-1]) != default:
            break
        arguments.pop()
    return dump((name, *arguments))


def encode_call[**P](method: Callable[Concatenate[Any, P], Any], /, *args: P.args, **kwargs: P.kwargs) -> bytes:
    """Encode a call to a method of a typed class.

    Args:
        method: The command or query, such as `Bank.deposit`.
        *args: Positional arguments of the method.
        **kwargs: Keyword arguments of the method.

    Returns:
        The bytes to pass to `submit` or `query`.

    Raises:
        TypeError: The arguments do not match the method's signature.
    """
    return procedure_of(method).encode(args, kwargs)


def name_in(call: bytes) -> str:
    """Return the name of the method in an encoded call, or "" if the call is malformed."""
    # msgspec would also skip over the arguments, and whether deep ones overflow the stack differs between nodes.
    if (match := _NAME.match(call)) is None:
        return ""
    length = match["short"][0] & 0x1F if match["short"] else int.from_bytes(match["long"][1:])
    return call[match.end() : match.end() + min(length, MAX_NAME)].decode(errors="replace")


_NAME = re.compile(
    rb"(?:[\x91-\x9f]|\xdc..|\xdd....)(?:(?P<short>[\xa0-\xbf])|(?P<long>\xd9.|\xda..|\xdb....))", re.DOTALL
)
"""The msgpack headers of an array and of the string that is its first item."""


@cache
def procedure_of(method: Callable[..., Any]) -> Procedure:
    """Return the `Procedure` for a decorated method.

    Raises:
        TypeError: The method is neither a command nor a query.
        ConfigurationError: The method's signature is unsupported, or another decorator is above that one.
    """
    name = getattr(method, "__qualname__", repr(method))
    if not hasattr(method, _MARK):
        raise TypeError(
            f"{name} is neither a @command nor a @query; pass a decorated method, as in `call(Bank.deposit, ...)`"
        )
    mark, inner = getattr(method, _MARK)
    # `functools.wraps` copies the mark to an outer decorator's wrapper, which a node would never call.
    if method.__wrapped__ is not inner:  # type: ignore[attr-defined]  # see `_marked`
        raise ConfigurationError(f"a decorator of {name} would not run: make @{mark.kind} the outermost decorator")
    return Procedure(inner, mark)


def procedures_of(owner: type) -> Iterator[Procedure]:
    """Yield a class's procedures, including inherited ones, in name order."""
    for name, method in class_attributes(owner).items():
        if hasattr(method, _MARK):
            yield procedure_of(getattr(owner, name))


def sampler_of(owner: type, kind: str) -> Callable[[Random], bytes] | None:
    """Return a class's `@sample_command` or `@sample_query` function, according to `kind`, or None."""
    for base in owner.__mro__:
        for name, value in vars(base).items():
            if getattr(getattr(value, "__func__", None), _SAMPLES, None) == kind:
                return cast("Callable[[Random], bytes]", getattr(owner, name))
    return None


def validate_check(check: Callable[..., object], command: Procedure) -> None:
    """Raise ConfigurationError unless a method can serve as a command's check."""
    title = check.__qualname__
    if inspect.iscoroutinefunction(check) or inspect.isgeneratorfunction(check) or inspect.isasyncgenfunction(check):
        raise ConfigurationError(f"{title} must be an ordinary method, not a coroutine or generator")
    if _parameters(check) != _parameters(command.method):
        raise ConfigurationError(
            f"{title} must have the parameters of {command.name}, with the same names and types: {command.signature}"
        )
    if type_hints(check, title).get("return") not in (None, type(None)):
        raise ConfigurationError(f"{title} must return None: a check refuses a call by raising `Rejected`")


def _parameters(method: Callable[..., Any]) -> list[tuple[str, Any, Any]]:
    hints = type_hints(method, method.__qualname__)
    parameters = list(signature_of(method).parameters.values())[1:]
    return [(each.name, each.kind, hints.get(each.name, Any)) for each in parameters]
