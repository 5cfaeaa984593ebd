"""The client: submit commands from outside the cluster, each executed at most once, and query the state machine.

::

    async with Client.open("net") as client:
        receipt = await client.submit(b"...", timeout=5)

One client serves any number of tasks of one event loop. Commands that are submitted in one turn of the loop share an
envelope, a signature and a write. An answer counts once enough replicas agree on it: see `reply_quorum`.
"""

from collections.abc import Sequence
from functools import cached_property, partial
from pathlib import Path
from types import TracebackType
from typing import TYPE_CHECKING, Any, Self

import anyio
import msgspec

from bftkit.app.typed.calls import RowProofs, TypedCalls
from bftkit.app.typed.procedures import Procedure
from bftkit.app.typed.routing import GroupAccess, in_all
from bftkit.app.typed.row_proof import RowEvidence
from bftkit.client.admin import ClientAdmin
from bftkit.client.config import ClientSettings, client_parts, cluster_of, parts_for_observer, parts_with_key
from bftkit.client.connector import Connector
from bftkit.client.following.feed import Feed
from bftkit.client.following.subscriptions import Subscriptions
from bftkit.client.ordered_reads import QueryResult
from bftkit.client.receipt import CommandId, CommandIdInGroup, Receipt
from bftkit.client.repeated import RepeatedCommand
from bftkit.client.runtime import ClientRuntime, reach_any
from bftkit.client.schema_check import SchemaCheck
from bftkit.client.tracing import find_spans
from bftkit.core.epoch import Limits
from bftkit.core.quorum import Quorum
from bftkit.errors import ConfigurationError, NotReady
from bftkit.host.embedding.background import BackgroundTask
from bftkit.host.embedding.lifetime import Openable
from bftkit.protocol.wire.auth import SigningKey

if TYPE_CHECKING:
    from bftkit.client.spans import Spans


class Client(Openable, TypedCalls, RowProofs, Subscriptions, GroupAccess):
    """A client of a cluster.

    Any task may enter and leave its context. All calls belong into the event loop that has entered it: elsewhere, and
    before and after that, they raise `NotReady`, which says what to use instead.

    In a sharded cluster `call`, `watch`, `prove` and `resubmit` find their group. What has no key, such as `submit`
    and `blocks`, raises ConfigurationError: call it on `group(number)`.
    """

    def __init__(
        self,
        key: SigningKey,
        domain: bytes,
        quorum: Quorum,
        connector: Connector,
        settings: ClientSettings | None = None,
    ) -> None:
        """Prepare; `domain` is that of `client_domain`. `Client.open` does this from files."""
        self.public_key: bytes = key.public_key
        """The key that `caller()` returns in the commands of this client."""
        self.folder: Path | None = None
        """The folder that `Client.open` was given."""
        self.is_operator: bool = False
        """Whether it was opened `as_operator`."""
        self._parts: dict[str, Any] | None = None
        """What `Client.open` has read."""
        self._runtime = ClientRuntime(key, domain, quorum, connector, settings or ClientSettings())
        self._task: BackgroundTask | None = None
        self._spans: Spans | None = None
        self._schema = SchemaCheck(self._query_untraced, lambda: self._runtime.application_version)
        if settings is not None and settings.group is not None:
            self._number = settings.group
            self._count = len(settings.genesis.groups or ()) if settings.genesis else 1

    @classmethod
    def _of_groups(cls, groups: Sequence[Self]) -> Self:
        """Return the client for all groups, which has no runtime of its own."""
        client, first = cls.__new__(cls), groups[0]
        client.public_key, client.folder, client.is_operator = first.public_key, first.folder, first.is_operator
        client._groups, client._count, client._spans = tuple(groups), len(groups), None
        return client

    @cached_property
    def _runtime(self) -> ClientRuntime:
        """Refuse what needs one group. A client of one group has an attribute that hides this."""
        raise ConfigurationError(self._needs_group())

    @classmethod
    def open(
        cls,
        where: str | Path,
        *,
        address: str = "",
        as_operator: bool = False,
        group: int | None = None,
        observer: str = "",
        **options: Any,
    ) -> Self:
        """Return the client that a folder written by `testnet new` (or its `client` folder) describes.

        `address`, "host:port" of any one member, leads to the others where the folder's addresses are out of date.
        With `observer`, "host:port" or "name@host:port", the client connects to that observer only, and trusts it. Its
        reads are then not linearizable: they cover all that this client has seen, and `read` returns their height.
        `as_operator` connects with the operator's certificate if the folder has one, also to a full port.
        With `group`, the client knows only that group of a sharded cluster.
        `options` override fields of `ClientSettings`. Raises `ConfigurationError` if the files cannot be used. Enter
        the client (``async with``) to connect, or await it; this raises `NotReady` if the cluster is not reached in
        time. A sharded cluster is reached once one group is; calls to the others wait within their own timeouts.
        """
        cluster = cluster_of(Path(where))
        parts_of = partial(client_parts, Path(where), address, as_operator=as_operator, cluster=cluster)
        if cluster.groups and group is None and not observer:
            of_all = (parts_of(group=number) for number in range(len(cluster.groups)))
            return cls._of_groups([cls._from_parts(each, options, Path(where), as_operator) for each in of_all])
        parts = parts_of(group=group)
        if observer:
            parts = parts_for_observer(parts, observer)
        return cls._from_parts(parts, options, Path(where), as_operator)

    @classmethod
    def _from_parts(cls, parts: dict[str, Any], options: dict[str, Any], folder: Path, is_operator: bool) -> Self:
        parts = parts | {"settings": msgspec.structs.replace(parts["settings"], **options)}
        client = cls(**parts)
        client._parts, client.folder, client.is_operator = parts, folder, is_operator
        return client

    def with_key(self, key: SigningKey, **options: Any) -> Self:
        """Return a further client with the same certificate, whose commands have another `caller()`; enter it.

        It begins with the members and addresses that this one knows. `options` are those of `open`. Raises
        ConfigurationError unless this client comes from `open`.
        """
        if self._groups:
            return self._of_groups([each.with_key(key, **options) for each in self._groups])
        if self._parts is None or self.folder is None:
            raise ConfigurationError("only a client from `Client.open` can make a further one")
        parts = parts_with_key(self._parts, key, self._runtime.links)
        return self._from_parts(parts, options, self.folder, self.is_operator)

    @property
    def limits(self) -> Limits:
        """The limits of the newest epoch that this client knows."""
        return self._runtime.limits

    async def __aenter__(self) -> Self:
        if self.groups[0]._task is not None:
            raise NotReady("this client was opened before; create a new one")
        self._spans = find_spans()
        await (self._open_groups() if self._groups else self._start())
        return self

    async def _start(self, *, in_background: bool = False) -> None:
        self._task = BackgroundTask(partial(self._runtime.run, in_background=in_background))
        await self._task.start()

    async def _open_groups(self) -> None:
        try:
            for each in self._groups:
                each._spans = self._spans
                await each._start(in_background=True)
            await reach_any([each._runtime for each in self._groups])
        except BaseException:
            await self.close()
            raise

    async def __aexit__(
        self, kind: type[BaseException] | None, error: BaseException | None, traceback: TracebackType | None
    ) -> None:
        """End the sessions and close all connections, also if the caller is cancelled; that takes a second at most.

        Calls that wait raise `OutcomeUnknown` or `NotReady`. Raises the error if the client has failed.
        """
        if self._groups:
            with anyio.CancelScope(shield=True):
                await in_all(self._groups, Client.close)
            return
        if self._task is not None and not self._task.ended.is_set():
            self._runtime.require_home()
            self._runtime.close()
            try:
                with anyio.CancelScope(shield=True):
                    await self._runtime.end_sessions()
            finally:
                await self._task.cancel()
        if self._runtime.failure is not None:
            raise self._runtime.failure

    async def submit(self, command: bytes, *, timeout: float = 10.0) -> Receipt:
        """Submit one command, and return its result once enough replicas have sent it.

        Raises:
            Rejected: the state machine or the replicas refuse the command, for the reason in words; see there.
            CommandFailed: the state machine has raised another exception.
            Overloaded: the command was not accepted, because the replicas have too much work, or too many commands of
                this client wait (`max_pending_bytes`). Try again after `retry_after` seconds.
            OutcomeUnknown: there was no result within `timeout` seconds; `resubmit` continues to wait for it.
        """
        self._runtime.require_open()
        if self._runtime.opening is not None:
            timeout = await self._runtime.await_group(timeout)
        if self._spans is None:
            return await self._runtime.commands.submit(command, timeout)
        with self._spans.call("bftkit.submit") as trace:
            return await self._runtime.commands.submit(command, timeout, trace)

    async def submit_many(self, commands: Sequence[bytes], *, timeout: float = 10.0) -> list[Receipt]:
        """Submit commands and return their results, both in order; commands share envelopes and signatures.

        Raises as `submit` does, for the first command that failed, after all others have their outcome too. Its
        `failures` has the errors of all.
        """
        self._runtime.require_open()
        if self._runtime.opening is not None:
            timeout = await self._runtime.await_group(timeout)
        if self._spans is None:
            return await self._runtime.commands.submit_many(commands, timeout)
        with self._spans.call("bftkit.submit_many") as trace:
            return await self._runtime.commands.submit_many(commands, timeout, trace)

    async def resubmit(self, command_id: CommandId, *, timeout: float = 10.0) -> Receipt:
        """Continue to wait for a command that timed out; it is still executed at most once.

        Raises as `submit` does; an `OutcomeUnknown` with `is_final` if the result can no longer be obtained.
        """
        if (group := self._for_id(command_id)) is not self:
            return await group.resubmit(command_id, timeout=timeout)
        self._runtime.require_open()
        if self._spans is None:
            return await self._runtime.commands.resubmit(command_id, timeout)
        with self._spans.call("bftkit.resubmit"):
            return await self._runtime.commands.resubmit(command_id, timeout)

    def _for_id(self, command_id: CommandId) -> Self:
        return self.group(command_id.group) if isinstance(command_id, CommandIdInGroup) else self

    def repeating(self, command_id: CommandId) -> RepeatedCommand:
        """Return what repeats a command of the cluster that this one was restored from; it takes effect at most once.

        ``await client.repeating(error.command_id).call(Bank.deposit, "eve", 5)``, or `submit`. This client must have
        the key that signed the command. Repeat several commands of one session in the order of their ids.
        """
        if (group := self._for_id(command_id)) is not self:
            return group.repeating(command_id)
        (height, index), sequence = command_id  # JSON has made lists of the tuples, perhaps

        async def repeat(command: bytes, timeout: float) -> Receipt:
            self._runtime.require_open()
            timeout = await self._runtime.await_group(timeout)
            self._runtime.listen_to_all()
            if self._spans is None:
                return await self._runtime.commands.repeat(((height, index), sequence), command, timeout)
            with self._spans.call("bftkit.submit") as trace:
                return await self._runtime.commands.repeat(((height, index), sequence), command, timeout, trace)

        return RepeatedCommand(repeat, self)

    async def query(self, request: bytes, *, timeout: float = 5.0, stale_ok: bool = False) -> bytes:
        """Query the state machine, linearizably: the answer reflects every command acknowledged before the call.

        Where members only crash, one of them answers. In a Byzantine fault-tolerant group all answer, and a quorum
        must agree; only otherwise the read is ordered in the log. With `stale_ok` members answer from their present
        state at once, which may be arbitrarily old, and f + 1 must agree. Such a read needs no confirmation of the
        epoch, so the members of an epoch that has ended without this client's knowledge can forge its answer.

        Raises:
            Rejected: the state machine or the replicas refuse the request.
            CommandFailed: the state machine has raised another exception.
            Overloaded: too many commands and queries of this client wait (`max_pending_bytes`).
            NotReady: there was no answer within `timeout` seconds.
        """
        return (await self.read(request, timeout=timeout, stale_ok=stale_ok)).answer

    async def read(self, request: bytes, *, timeout: float = 5.0, stale_ok: bool = False) -> QueryResult:
        """Query the state machine as `query` does; return the answer with the height of the state."""
        self._runtime.require_open()
        if self._runtime.opening is not None:
            timeout = await self._runtime.await_group(timeout)
        if self._spans is None:
            return await self._runtime.read(request, timeout, stale_ok)
        with self._spans.call("bftkit.query"):
            return await self._runtime.read(request, timeout, stale_ok)

    async def newest_height(self, *, timeout: float = 5.0) -> int:
        """Return a height that covers every command acknowledged before; NotReady after `timeout` seconds.

        This orders a read, which makes no block. To learn of each further height, follow `blocks` from there.
        """
        return await self.admin.barrier(timeout=timeout)

    def _feed(self) -> Feed:
        self._runtime.require_open()
        return self._runtime.feed

    async def _query_untraced(self, request: bytes, *, timeout: float, stale_ok: bool) -> bytes:
        self._runtime.require_open()
        if self._runtime.opening is not None:
            timeout = await self._runtime.await_group(timeout)
        return (await self._runtime.read(request, timeout, stale_ok)).answer

    async def _require_schema(self, procedure: Procedure, call: bytes, timeout: float) -> None:
        await self._schema.require(procedure, call, timeout)

    async def _prove_row(self, row: bytes, timeout: float) -> RowEvidence:
        self._runtime.require_open()
        return await self._runtime.prove_row(row, await self._runtime.await_group(timeout))

    @property
    def admin(self) -> ClientAdmin:
        """Return what tools need: the status of the replicas, what they wait for, and proofs of commands."""
        return self._runtime.admin
