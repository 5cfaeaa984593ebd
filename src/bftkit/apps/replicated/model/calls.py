"""The mixin that lets nodes and clusters call the commands and queries of a typed class."""

from abc import ABC, abstractmethod
from collections.abc import AsyncGenerator, Callable
from contextlib import aclosing
from typing import Any, Concatenate, ParamSpec, TypeVar, cast

from bftkit.apps.replicated.model.active_schema import Program
from bftkit.apps.replicated.model.procedures import Procedure, procedure_of
from bftkit.core.ids import DECODE_ERRORS
from bftkit.errors import ApplicationError

P = ParamSpec("P")
R = TypeVar("R")


class TypedCalls(ABC):
    """Mixin that provides `call`, `watch` and `within` for nodes and clusters."""

    _program: Program | None = None
    """The program that the node runs, against which `call` checks a method's signature."""

    @abstractmethod
    async def submit(self, command: bytes, *, timeout: float = 10.0) -> bytes:
        """Submit one command and wait for its result.

        Args:
            command: The encoded command.
            timeout: Maximum time to wait, in seconds.

        Returns:
            The encoded result.
        """

    @abstractmethod
    async def query(self, request: bytes, *, timeout: float = 5.0) -> bytes:
        """Query the state machine.

        Args:
            request: The encoded query.
            timeout: Maximum time to wait, in seconds.

        Returns:
            The encoded answer.
        """

    @abstractmethod
    def _answers(self, request: bytes) -> AsyncGenerator[bytes, None]:
        """Yield the fresh answer to an encoded query, and then its answer after each later block."""

    def within(self, seconds: float) -> "TypedCalls":
        """Override the timeout for calls: ``await node.within(2).call(Bank.deposit, "eve", 5)``.

        Args:
            seconds: The timeout, in seconds.

        Returns:
            A view of this object that uses the timeout.
        """
        return _Within(self, seconds)

    async def call(self, method: Callable[Concatenate[Any, P], R], /, *args: P.args, **kwargs: P.kwargs) -> R:
        """Call a command or query of a `Replicated` class.

        Args:
            method: The command or query, such as `Bank.deposit`.
            *args: Positional arguments of the method.
            **kwargs: Keyword arguments of the method.

        Returns:
            The method's return value.

        Raises:
            TypeError: The arguments do not match the method's signature. Nothing was sent.
            Rejected: The method rejected the call, is internal, or does not match the cluster's schema.
            CommandFailed: The method raised an exception other than `Rejected`.
            OutcomeUnknown, NotReady: See `submit` and `query`.
        """
        procedure = procedure_of(method)
        data = procedure.encode(args, kwargs)
        if self._program is not None:
            self._program.require_compatible(procedure)
        result = await (self.query(data) if procedure.is_query else self.submit(data))
        return cast(R, value_in(procedure, result))

    async def watch(
        self, method: Callable[Concatenate[Any, P], R], /, *args: P.args, **kwargs: P.kwargs
    ) -> AsyncGenerator[R, None]:
        """Follow the result of a query: ``async for colour in node.watch(Dict.get, "sky")``.

        The node runs the query again after each block, so a slow reader may skip results. A watch has no timeout.

        Args:
            method: The query.
            *args: Positional arguments of the method.
            **kwargs: Keyword arguments of the method.

        Yields:
            The result that `call` would return, and then the new result whenever it changes.

        Raises:
            TypeError: `method` is not a query, or the arguments do not match its signature.
            Rejected: The query has refused the call.
            CommandFailed: The query has raised another exception.
            NotReady: The node has stopped.
        """
        procedure = procedure_of(method)
        if not procedure.is_query:
            raise TypeError(f"cannot watch {procedure.name}: it is a command, not a query")
        request, last = procedure.encode(args, kwargs), None
        if self._program is not None:
            self._program.require_compatible(procedure)
        async with aclosing(self._answers(request)) as answers:
            async for answer in answers:
                if answer != last:
                    last = answer
                    yield value_in(procedure, answer)


class _Within(TypedCalls):
    """A view of a node or cluster that overrides its default timeout."""

    def __init__(self, target: TypedCalls, seconds: float) -> None:
        self._target = target
        self._seconds = seconds
        self._program = target._program

    async def submit(self, command: bytes, *, timeout: float | None = None) -> bytes:
        """Submit one command, using this view's timeout by default."""
        return await self._target.submit(command, timeout=self._seconds if timeout is None else timeout)

    async def query(self, request: bytes, *, timeout: float | None = None) -> bytes:
        """Run a query, using this view's timeout by default."""
        return await self._target.query(request, timeout=self._seconds if timeout is None else timeout)

    def _answers(self, request: bytes) -> AsyncGenerator[bytes, None]:
        return self._target._answers(request)


def value_in(procedure: Procedure, result: bytes) -> Any:
    """Decode the result of a call.

    Raises:
        ApplicationError: The result does not match the method's return annotation.
    """
    try:
        return procedure.decode_result(result)
    except DECODE_ERRORS as error:
        raise ApplicationError(f"{procedure.method.__qualname__} returned an unexpected type: {error}") from None
