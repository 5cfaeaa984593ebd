"""Call the commands and queries of a typed class, through anything that submits commands."""

from abc import ABC, abstractmethod
from collections.abc import Callable, Sequence
from typing import Any, Concatenate, ParamSpec, Protocol, Self, TypeVar, cast

from bftkit.app.typed.procedures import Procedure, procedure_of
from bftkit.app.typed.routing import Routed, in_all
from bftkit.app.typed.row_proof import RowEvidence, RowProof, table_field
from bftkit.app.typed.table import Table
from bftkit.core.ids import DECODE_ERRORS
from bftkit.errors import ApplicationError, ConfigurationError

P = ParamSpec("P")
R = TypeVar("R")
K = TypeVar("K")


class HasResult(Protocol):
    """A receipt, as far as calls need it."""

    @property
    def result(self) -> bytes:
        """What the state machine has returned."""
        ...


class TypedCalls(Routed, ABC):
    """The methods `call`, `query_all` and `within`, for nodes and clients."""

    @abstractmethod
    async def submit(self, command: bytes, *, timeout: float = 10.0) -> HasResult:
        """Submit one command, and return its receipt."""

    @abstractmethod
    async def query(self, request: bytes, *, timeout: float = 5.0) -> bytes:
        """Return the answer of the state machine."""

    def within(self, seconds: float) -> "TypedCalls":
        """Return the same with another timeout: ``await node.within(2).call(Bank.deposit, "eve", 5)``."""
        return _Within(self, seconds)

    async def call(self, method: Callable[Concatenate[Any, P], R], /, *args: P.args, **kwargs: P.kwargs) -> R:
        """Call a command or query of a `Replicated` class, and return its result.

        In a sharded cluster it goes to the group of the argument that `shard_by` names.

        Raises:
            ConfigurationError: the cluster is sharded, and the method has no `shard_by`; nothing was sent.
            TypeError: the arguments do not fit the method; nothing was sent.
            Rejected: the method has refused the call, with its reason, or it does not match the cluster's schema.
            CommandFailed: the method has raised another exception.
            OutcomeUnknown, Overloaded, NotReady: as `submit` and `query`.
        """
        procedure = procedure_of(method)
        data = procedure.encode(args, kwargs)
        group = self._for_call(procedure, data)
        await group._require_schema(procedure, data, 5.0 if procedure.is_query else 10.0)
        result = await group.query(data) if procedure.is_query else (await group.submit(data)).result
        return cast(R, value_in(procedure, result))

    async def query_all(
        self, method: Callable[Concatenate[Any, P], R], /, *args: P.args, **kwargs: P.kwargs
    ) -> list[R]:
        """Ask all groups at once, and return their answers by number: ``sum(await client.query_all(Dict.size))``.

        Each answer is linearizable, but they are not of one moment. If a group fails, this raises as `call` does, and
        returns no part. TypeError if `method` is a command, or has `shard_by`; ConfigurationError if this object is
        only one of several groups.
        """
        procedure = procedure_of(method)
        if not procedure.is_query or procedure.shard_by:
            raise TypeError(f"only a query without shard_by goes to all groups: use `call` for {procedure.name}")
        if self._count > 1 and not self._groups:
            raise ConfigurationError(f"this is one of {self._count} groups, and cannot ask the others: use `call`")
        groups: Sequence[TypedCalls] = self._groups or (self,)
        return await in_all(groups, lambda group: group.call(method, *args, **kwargs))


class RowProofs(Routed, ABC):
    """The method `prove`, for nodes and clients."""

    @abstractmethod
    async def _prove_row(self, row: bytes, timeout: float) -> RowEvidence:
        """Return the verified evidence for an encoded key."""

    async def prove(self, table: Table[K, R], key: K, *, timeout: float = 10.0) -> RowProof[R]:
        """Return a proof of the row of a key, or of its absence: ``await client.prove(Bank.accounts, "eve")``.

        It reflects every command that was acknowledged before the call. Members sign their state at checkpoints only,
        so this may wait for the next one; an idle cluster makes one on request, at most once a second for each member.
        In a sharded cluster the group of the key answers.

        Raises:
            TypeError: `table` is no table of a class, or the key has another type; nothing was sent.
            Rejected: the application is not typed, or has the table in a part: write `App.bank.accounts` then. Or this
                client is no reader.
            NotReady: there was no proof within `timeout` seconds.
        """
        field = table_field(table)
        row = field.row_of(key)
        return RowProof(await self._for_key(key)._prove_row(row, timeout), field)


class _Within(TypedCalls):
    """Submits with a timeout of its own."""

    def __init__(self: Self, target: TypedCalls, seconds: float) -> None:
        self._target = target
        self._seconds = seconds
        self._count = target._count
        self._groups = [type(self)(group, seconds) for group in target._groups]

    async def _require_schema(self, procedure: Procedure, call: bytes, timeout: float) -> None:
        await self._target._require_schema(procedure, call, self._seconds)

    async def submit(self, command: bytes, *, timeout: float | None = None) -> HasResult:
        """Submit one command within the seconds of this object."""
        return await self._target.submit(command, timeout=self._seconds if timeout is None else timeout)

    async def query(self, request: bytes, *, timeout: float | None = None) -> bytes:
        """Query within the seconds of this object."""
        return await self._target.query(request, timeout=self._seconds if timeout is None else timeout)


def value_in(procedure: Procedure, result: bytes) -> Any:
    """Decode the result of a call; raise ApplicationError if it does not fit the method's annotation."""
    try:
        return procedure.decode_result(result)
    except DECODE_ERRORS as error:
        raise ApplicationError(f"{procedure.method.__qualname__} has returned another type: {error}") from None
