"""Mixins that let nodes and clients call the commands and queries of a typed class."""

from abc import ABC, abstractmethod
from collections.abc import Callable
from typing import Any, Concatenate, ParamSpec, TypeVar, cast

from bftkit.app.typed.active_schema import Program
from bftkit.app.typed.procedures import Procedure, procedure_of
from bftkit.app.typed.relay import HasResult, Relay, may_execute_later
from bftkit.app.typed.row_proof import RowEvidence, RowProof, table_field
from bftkit.app.typed.signed import first_result, require_authentic, transaction_call
from bftkit.app.typed.table import Table
from bftkit.core.ids import DECODE_ERRORS
from bftkit.errors import ApplicationError
from bftkit.protocol.wire.signed_transaction import SignedTransaction

P = ParamSpec("P")
R = TypeVar("R")
K = TypeVar("K")


class SchemaChecked:
    """Base class for the objects that check a typed call against the cluster's schema before they send it."""

    _program: Program | None = None
    """The typed program that a node runs."""

    async def _require_schema(self, procedure: Procedure, call: bytes, timeout: float) -> None:
        """Check a call against the cluster's schema.

        A node can check against its own program instead, because the program extends the schema.
        """
        if self._program is not None:
            self._program.require_compatible(procedure)


class TypedCalls(SchemaChecked, ABC):
    """Mixin that provides `call`, `relay` and `within` for nodes and clients."""

    _seconds: float = 10.0
    """The timeout for relaying a transaction."""

    @abstractmethod
    async def submit(self, command: bytes, *, timeout: float = 10.0) -> HasResult:
        """Submit one command and wait for its result.

        Args:
            command: The encoded command.
            timeout: Maximum time to wait, in seconds.

        Returns:
            The command's receipt.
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

    @property
    def _relay(self) -> Relay:
        """The component that checks signed transactions.

        Nodes and clients override this default with one that uses stale reads, and that all their views share.
        """
        return Relay(lambda request, *, timeout, stale_ok: self.query(request, timeout=timeout))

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
            Rejected: The method rejected the call, or does not match the cluster's schema.
            CommandFailed: The method raised an exception other than `Rejected`.
            OutcomeUnknown, Overloaded, NotReady: See `submit` and `query`.
        """
        procedure = procedure_of(method)
        data = procedure.encode(args, kwargs)
        await self._require_schema(procedure, data, 5.0 if procedure.is_query else 10.0)
        result = await self.query(data) if procedure.is_query else (await self.submit(data)).result
        return cast(R, value_in(procedure, result))

    async def relay(self, method: Callable[..., R], transaction: SignedTransaction, /) -> R:
        """Submit a transaction that an end user has signed, so that `caller()` is the signer.

        The transaction is executed at most once, so it is always safe to relay it again, through any client. A query
        runs its check first, so a transaction that the check refuses is not ordered.

        Args:
            method: The open command that the transaction calls, such as `Chain.pay`.
            transaction: The signed transaction.

        Returns:
            The method's return value in the transaction's first execution.

        Raises:
            Rejected: The transaction is invalid or has expired, or the command or its check rejected it. Unless
                `is_final` is true, the transaction may still be executed until it expires.
            CommandFailed: The method raised another exception, or a repeated transaction's result was not kept.
            Overloaded: The cluster is busy, or this client's budget for replay records is exhausted.
            NotReady: The cluster is unavailable, or the expiry is too far ahead of the agreed time.
            OutcomeUnknown: No result arrived in time. Relay the transaction again.
        """
        procedure = procedure_of(method)
        with may_execute_later():  # another version may accept the transaction
            transaction_call(transaction, procedure)  # only for its exception
            await self._require_schema(procedure, b"", 10.0)
        require_authentic(transaction, transaction.cluster_id)  # the members compare the cluster ID
        data = transaction.encode()
        outcome = await self._relay.send(transaction, lambda left: self.submit(data, timeout=left), self._seconds)
        return cast(R, value_in(procedure, first_result(outcome)))


class RowProofs(ABC):
    """Mixin that provides `prove` for nodes and clients."""

    @abstractmethod
    async def _prove_row(self, row: bytes, timeout: float) -> RowEvidence:
        """Return the verified evidence for an encoded key."""

    async def prove(self, table: Table[K, R], key: K, *, timeout: float = 10.0) -> RowProof[R]:
        """Fetch a proof of a row's value or absence: ``await client.prove(Bank.accounts, "eve")``.

        The proof reflects every command acknowledged before the call. A quorum signs the state on request, about
        four times per second at most, and concurrent proofs share the signatures.

        Args:
            table: The table, accessed on the class. For a table in a part, write `App.bank.accounts`.
            key: The key of the row.
            timeout: Maximum time to wait, in seconds.

        Returns:
            A proof that can be verified offline.

        Raises:
            TypeError: `table` is not a table of a class, or the key has the wrong type. Nothing was sent.
            Rejected: The application has no such table, or this client lacks read access.
            NotReady: No proof arrived in time.
        """
        field = table_field(table)
        row = field.row_of(key)
        return RowProof(await self._prove_row(row, timeout), field)


class _Within(TypedCalls):
    """A view of a node or client that overrides its default timeout."""

    def __init__(self, target: TypedCalls, seconds: float) -> None:
        self._target = target
        self._seconds = seconds

    async def _require_schema(self, procedure: Procedure, call: bytes, timeout: float) -> None:
        await self._target._require_schema(procedure, call, self._seconds)

    @property
    def _relay(self) -> Relay:
        return self._target._relay

    async def submit(self, command: bytes, *, timeout: float | None = None) -> HasResult:
        """Submit one command, using this view's timeout by default."""
        return await self._target.submit(command, timeout=self._seconds if timeout is None else timeout)

    async def query(self, request: bytes, *, timeout: float | None = None) -> bytes:
        """Run a query, using this view's timeout by default."""
        return await self._target.query(request, timeout=self._seconds if timeout is None else timeout)


def value_in(procedure: Procedure, result: bytes) -> Any:
    """Decode the result of a call.

    Raises:
        ApplicationError: The result does not match the method's return annotation.
    """
    try:
        return procedure.decode_result(result)
    except DECODE_ERRORS as error:
        raise ApplicationError(f"{procedure.method.__qualname__} returned an unexpected type: {error}") from None
