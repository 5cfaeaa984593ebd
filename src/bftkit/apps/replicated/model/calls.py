"""The mixin that lets nodes, clusters and clients call the commands and queries of a typed class."""

import math
from abc import ABC, abstractmethod
from collections.abc import AsyncGenerator, Callable
from contextlib import aclosing
from functools import lru_cache
from hashlib import sha256
from typing import Any, Concatenate, cast

from bftkit.apps.replicated.execution.lanes import Call
from bftkit.apps.replicated.model.procedures import Procedure, procedure_of
from bftkit.core.ids import DECODE_ERRORS
from bftkit.errors import ApplicationError


class TypedCalls(ABC):
    """Mixin that provides `call`, `watch` and `within` for nodes, clusters and clients."""

    def _require_callable(self, procedure: Procedure) -> None:  # noqa: B027 - the check is optional
        """Raise Rejected if the chain's class is known to have no compatible method."""

    async def _check_method(self, procedure: Procedure, *, timeout: float = 10.0) -> None:
        """Like `_require_callable`, for a caller that must first fetch the schema."""
        self._require_callable(procedure)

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
    async def submit_call(self, call: Call, *, timeout: float = 10.0) -> bytes:
        """Submit a command that has its idempotency key, and wait for its result. A repetition gets the same result.

        Args:
            call: The command with its lane, number and expiry.
            timeout: Maximum time to wait, in seconds.

        Returns:
            The encoded result.
        """

    @abstractmethod
    async def query(self, request: bytes, *, timeout: float = 5.0, stale: bool = False) -> bytes:
        """Query the state machine.

        Args:
            request: The encoded query.
            timeout: Maximum time to wait, in seconds.
            stale: Whether the node answers at once from its own state, which may be behind.

        Returns:
            The encoded answer.
        """

    @abstractmethod
    def answers(self, request: bytes, *, stale: bool = False) -> AsyncGenerator[bytes]:
        """Follow an encoded query. `watch` encodes and decodes for you, and omits repeated answers.

        Args:
            request: The encoded query.
            stale: Whether the first answer may come from a state that is behind.

        Returns:
            The encoded answers: the current one, and then one after each block, unless the reader is too slow.
        """

    @property
    def stale(self) -> TypedCalls:
        """A view whose queries and watches need no quorum, but may be behind: ``await node.stale.call(...)``."""
        return _View(self, None, is_stale=True)

    def within(self, seconds: float) -> TypedCalls:
        """Override the timeout for calls: ``await node.within(2).call(Bank.deposit, "eve", 5)``.

        Args:
            seconds: The timeout, in seconds.

        Returns:
            A view of this object that uses the timeout.
        """
        return _View(self, seconds, is_stale=False)

    async def call[**P, R](self, method: Callable[Concatenate[Any, P], R], /, *args: P.args, **kwargs: P.kwargs) -> R:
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
        await self._check_method(procedure)
        result = await (self.query(data) if procedure.is_query else self.submit(data))
        return cast(R, value_in(procedure, result))

    async def resubmit[R](self, method: Callable[..., R], call: Call, /) -> R:
        """Send a call again after `OutcomeUnknown`, through any node of the same account. It runs at most once.

        Args:
            method: The command, for the type of its result.
            call: The `call` of the exception.

        Returns:
            The method's return value, whichever attempt has run it.

        Raises:
            CallExpired: It is too late. The call may have run, but no longer will.
            Rejected, CommandFailed, OutcomeUnknown: As for `call`.
        """
        return cast(R, value_in(procedure_of(method), await self.submit_call(call)))

    async def watch[**P, R](
        self, method: Callable[Concatenate[Any, P], R], /, *args: P.args, **kwargs: P.kwargs
    ) -> AsyncGenerator[R]:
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
        await self._check_method(procedure, timeout=math.inf)
        async with aclosing(self.answers(request)) as answers:
            async for answer in answers:
                if (digest := digest_of_answer(answer)) != last:
                    last = digest
                    yield value_in(procedure, answer)
                del answer


class _View(TypedCalls):
    """A view of a node, cluster or client that overrides its default timeout, or allows stale reads."""

    def __init__(self, target: TypedCalls, seconds: float | None, *, is_stale: bool) -> None:
        self._target, self._is_stale = target, is_stale
        self._default = {} if seconds is None else {"timeout": seconds}

    async def _check_method(self, procedure: Procedure, **options: float) -> None:
        await self._target._check_method(procedure, **self._default | options)

    async def submit(self, command: bytes, **options: float) -> bytes:
        """Submit one command, using this view's timeout by default."""
        return await self._target.submit(command, **self._default | options)

    async def submit_call(self, call: Call, **options: float) -> bytes:
        """Submit one call, using this view's timeout by default."""
        return await self._target.submit_call(call, **self._default | options)

    async def query(self, request: bytes, *, stale: bool = False, **options: float) -> bytes:
        """Run a query, using this view's timeout by default."""
        return await self._target.query(request, stale=stale or self._is_stale, **self._default | options)

    def answers(self, request: bytes, *, stale: bool = False) -> AsyncGenerator[bytes]:
        """Follow a query."""
        return self._target.answers(request, stale=stale or self._is_stale)


@lru_cache(maxsize=1)  # the watches of one query get the same answer, one after another
def digest_of_answer(answer: bytes) -> bytes:
    """Return what a waiting watch keeps of its last answer, which may be large."""
    return sha256(answer).digest()


def value_in(procedure: Procedure, result: bytes) -> Any:
    """Decode the result of a call.

    Raises:
        ApplicationError: The result does not match the method's return annotation.
    """
    try:
        return procedure.decode_result(result)
    except DECODE_ERRORS as error:
        raise ApplicationError(f"{procedure.method.__qualname__} returned an unexpected type: {error}") from None
